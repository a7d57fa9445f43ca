//! `raft standby cutover`: promotes a standby so that it replaces its source.
//!
//! The cutover protocol is implemented in `raftwright_migrate`. It fences the source, which makes
//! the source reject writes, copies the remaining changes, waits for the source to stop, and then
//! promotes the standby. This module provides the command line and the [`Operator`] that the
//! protocol uses to print progress, probe addresses and run the stop command.

mod inspections;
mod stop;

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright_etcd::STILL_FENCED;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::{MEMBER_CLIENT_URLS, date_ms};
use raftwright_migrate::etcd::{Connector, SourceAnswer, SourceConfig, StandbyCluster};
use raftwright_migrate::{self as migrate, Error, Operator, Probe, Progress, StopCommand};
use raftwright_protocol::{Consistency, Sections};
use raftwright_store::Command;
use raftwright_store::standby::{DIVERGENCE_ADVICE, Phase, Standby};
use serde_json::json;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use super::read_standby;
use crate::client::{ClientArgs, ClientConfig, exit_on_interrupt};
use crate::commands::status::survey::survey_servers;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::{format_count, format_seconds};
use crate::source::SourceArgs;
use crate::values::duration;
use stop::Stopper;

/// Default timeout for requests to the standby. It is long because the standby does not respond
/// while it publishes an import.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for connecting to an address of the source.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Hint for a cutover that failed partway.
const RESUME_OR_ABORT: &str =
    "run the same command again to resume, or add --abort to return to the source";

#[derive(Debug, PartialEq, Args)]
pub(crate) struct CutoverArgs {
    /// Shell command that disables and kills all members of the source at once [default: wait for
    /// you to do this manually]
    #[arg(long, value_name = "COMMAND")]
    stop: Option<String>,
    /// Client addresses in the source's member list that belong to a proxy, and therefore stay open
    /// after the source stops
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    proxy: Vec<String>,
    /// Abort if the standby has not caught up this long after the source was fenced. The source is
    /// fenced only once the replication lag is at most a fifth of this limit [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "source_lost")]
    max_pause: Option<Duration>,
    /// Warn instead of failing if a standby server treats clients differently from the source, or
    /// cannot be checked
    #[arg(long, conflicts_with = "source_lost")]
    allow_differences: bool,
    /// Run all checks, compare all keys and print the plan, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Abort an unfinished cutover, and let the source accept writes again
    #[arg(long, conflicts_with_all = ["dry_run", "source_lost"])]
    abort: bool,
    /// Promote the standby although the source is permanently lost; the source's last writes may be
    /// missing
    #[arg(long, conflicts_with = "stop")]
    source_lost: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// The [`Operator`] of the command line: it reports to the user, and probes the source from this
/// machine.
struct Terminal<'a> {
    output: Printer,
    config: &'a ClientConfig,
    connector: &'a Connector,
    stop: Stopper,
    max_pause_ms: u64,
    allows_differences: bool,
    proxies: Vec<String>,
    /// Progress of the key comparison.
    compared: RefCell<ProgressLine>,
    /// When this process began to fence the source.
    fenced: Cell<Option<Instant>>,
}

/// Returns the standby's state, waiting if a newly started cluster has not become a standby yet.
fn await_standby(config: &ClientConfig, output: &Printer) -> Result<Standby, Problem> {
    let read = || read_standby(config, output, Consistency::Linearizable);
    if let Some(state) = read()? {
        return Ok(state);
    }
    // Use an empty write as a barrier. A new leader that was started with `--source` delays writes
    // until its store has become a standby.
    let barrier = Command::RenewLeases(Vec::new()).encode();
    config.wait(config.store_client(output)?.write(barrier), READ)?;
    read()?.ok_or_else(|| problem(Error::NoStandby))
}

/// Returns the client URLs that the standby's servers advertise.
fn own_urls(config: &ClientConfig) -> Result<Vec<ClientUrl>, Problem> {
    let mut urls = Vec::new();
    for server in survey_servers(config, Sections::STATUS)? {
        if let Some(status) = server.status()
            && let Some(list) = status.stats.member_data.get(MEMBER_CLIENT_URLS)
        {
            urls.extend(list.split(',').filter_map(|url| url.parse::<ClientUrl>().ok()));
        }
    }
    Ok(urls)
}

impl CutoverArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let mut config = self.client.load(context)?;
        let output = &context.output;
        let source = self.source.load()?;
        if source.is_none() && !self.source_lost {
            let hint = "pass the source's client URLs in --source or RAFT_SOURCE; if the source is \
                        permanently lost, pass --source-lost";
            return Err(Problem::usage("the cutover needs the URLs of the source").hint(hint));
        }

        let state = await_standby(&config, output)?;
        if state.phase == Phase::Promoted && !self.abort {
            let object = json!({ "promoted": true, "revision": state.revision, "fenced_ms": null });
            return output.write_line("this cluster has already been promoted", object);
        }
        let is_new = matches!(state.phase, Phase::Importing | Phase::Following)
            && !self.abort
            && !self.source_lost;
        let own_urls = if is_new { Some(own_urls(&config)?) } else { None };

        config.timeout.get_or_insert(TIMEOUT);
        let cluster = &StandbyCluster::Client(config.store_client(output)?);
        let connector = &Connector::new(SourceConfig {
            proxies: self.proxy.clone(),
            ..source.unwrap_or_default()
        });
        let terminal = &Terminal {
            output: *output,
            config: &config,
            connector,
            stop: Stopper::new(self.stop, *output),
            max_pause_ms: self.max_pause.map_or(migrate::MAX_PAUSE_MS, |it| it.as_millis() as u64),
            allows_differences: self.allow_differences,
            proxies: self.proxy,
            compared: ProgressLine::new("comparing").into(),
            fenced: None.into(),
        };
        if !self.dry_run {
            exit_on_interrupt(
                "interrupted: the source may be fenced. Run the same command again to resume, or \
                 add --abort to return to the source",
                output,
            )?;
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| Problem::of_thread(&error))?.block_on(async {
            if let Some(own_urls) = own_urls {
                let mut warnings = connector.warnings(&own_urls).await.map_err(problem)?;
                if state.may_be_fenced {
                    warnings.push(STILL_FENCED.into());
                }
                for warning in &warnings {
                    output.write_note(&format!("warning: {warning}"));
                }
            }

            if self.source_lost {
                promote_without_source(cluster, terminal, self.dry_run).await
            } else if self.abort {
                abort(cluster, connector, output).await
            } else if self.dry_run {
                terminal.show_plan(cluster, &state).await
            } else {
                terminal.cutover(cluster).await
            }
        })
    }
}

impl Terminal<'_> {
    /// Runs the checks of a cutover, and prints the steps that it would take (`--dry-run`).
    async fn show_plan(&self, cluster: &StandbyCluster, state: &Standby) -> Result<(), Problem> {
        if matches!(state.phase, Phase::Fencing | Phase::Stopping) {
            let what = format!(
                "a cutover is already in progress (phase {}), and the source may be fenced",
                state.phase.name()
            );
            return Err(Problem::new(Exit::Refused, what)
                .hint("omit --dry-run to resume the cutover, or use --abort"));
        }

        let source = self.connector.connect().await.map_err(problem)?;
        let plan = migrate::check(cluster, &source, self).await.map_err(problem)?;
        let stop = match self.stop.command() {
            Some(command) => format!("run: {command}"),
            None => "wait until you stop the source".into(),
        };
        let text = format!(
            "The standby matches the source at revision {}: {}. Nothing was changed. A cutover \
             would:\n\
             1. copy the users again, and fence the source with a CORRUPT alarm; writes then fail\n\
             2. copy the last revisions and {}, or abort after {}\n\
             3. {stop}\n\
             4. wait until each of these addresses refuses connections or belongs to the standby: \
             {}\n\
             5. promote the standby; writes resume, and each lease restarts with its full TTL",
            plan.revision,
            format_count(plan.keys, "key"),
            format_count(plan.leases, "lease"),
            format_seconds(self.max_pause_ms),
            plan.addresses.join(", "),
        );
        let object = json!({
            "promoted": false, "revision": plan.revision, "keys": plan.keys, "leases": plan.leases,
            "addresses": plan.addresses, "stop": self.stop.command(),
            "max_pause_ms": self.max_pause_ms,
        });
        self.output.write_line(&text, object)
    }

    async fn cutover(&self, cluster: &StandbyCluster) -> Result<(), Problem> {
        let result = migrate::cutover(cluster, async || self.connector.connect().await, self).await;
        let revision = result.inspect_err(|_| self.stop.cancel()).map_err(problem)?.revision;
        let fenced_ms = self.fenced.get().map(|since| since.elapsed().as_millis() as u64);
        let after = fenced_ms.map(|ms| format!(", {} after the fence", format_seconds(ms)));
        let text = format!("promoted at revision {revision}{}", after.unwrap_or_default());
        self.output.write_line(
            &text,
            json!({ "promoted": true, "revision": revision, "fenced_ms": fenced_ms }),
        )?;
        self.stop.finish().await;
        self.output.write_note(
            "never start the source again; remove --source or RAFT_SOURCE from the promoted \
             servers at their next restart",
        );
        Ok(())
    }
}

/// Aborts an unfinished cutover, and lifts its fence on the source (`--abort`).
async fn abort(
    cluster: &StandbyCluster,
    connector: &Connector,
    output: &Printer,
) -> Result<(), Problem> {
    let lifted = match migrate::abort(cluster, async || connector.connect().await).await {
        Err(error @ Error::Source(_)) => {
            let what =
                format!("the abort is committed, but the source may still be fenced: {error}");
            return Err(Problem::new(Exit::NotSent, what)
                .hint("start the source, and run this command again"));
        }
        result => result.map_err(problem)?,
    };
    let source =
        if lifted == 0 { "was not fenced by this standby" } else { "accepts writes again" };
    let text = format!("aborted: the standby keeps following, and the source {source}");
    output.write_line(&text, json!({ "promoted": false, "lifted_fences": lifted }))
}

/// Promotes the standby without fencing the source, and prints what may be lost (`--source-lost`).
async fn promote_without_source(
    cluster: &StandbyCluster,
    terminal: &Terminal<'_>,
    is_dry: bool,
) -> Result<(), Problem> {
    let output = &terminal.output;
    let result = if is_dry {
        migrate::check_lost(cluster, terminal).await
    } else {
        migrate::promote_without_source(cluster, terminal).await
    };
    let state = result.map_err(problem)?;
    if let Some(why) = state.trouble() {
        output.write_note(&format!("the standby's last problem was: {why}"));
    }

    let revision = state.revision;
    let lag_ms = state.lag_ms(date_ms());
    let text = format!(
        "{} without the source. The following may be missing:\n\
         - all changes after revision {revision}; the source had at least {} more\n\
         - writes that the source acknowledged in the last {}\n\
         - leases and changes to users from the seconds before that\n\
         As after a restore, the revision jumps ahead, so watches are canceled and clients must \
         read the keys again. The source was not fenced, so it must never serve again.",
        if is_dry { "Nothing was changed. The standby would be promoted" } else { "Promoted" },
        state.lag_revisions(),
        format_seconds(lag_ms),
    );
    let object = json!({
        "promoted": !is_dry, "revision": revision, "source_revision": state.source_revision,
        "lag_ms": lag_ms,
    });
    output.write_line(&text, object)
}

impl Operator for Terminal<'_> {
    fn report(&self, progress: Progress) {
        let note = match progress {
            Progress::Importing => "waiting for the standby to import the source".into(),
            Progress::Compared(done, all) if done < all => {
                return self.compared.borrow_mut().show_count(done, all, &format!("{all} keys"));
            }
            Progress::Compared(all, _) => {
                self.compared.borrow_mut().clear();
                format!("compared {}: no difference", format_count(all, "key"))
            }
            Progress::Lagging(ms) => {
                format!("the standby is {} behind; waiting for it to catch up", format_seconds(ms))
            }
            Progress::Lifted => "lifted the fence: the source accepts writes again".into(),
            Progress::Fencing => {
                self.fenced.set(Some(Instant::now()));
                "fencing the source: writes are paused".into()
            }
            Progress::Copied(revision) => {
                format!("copied revision {revision} and the leases")
            }
            Progress::NotAborted(why) => {
                format!("warning: the abort failed ({why}); {STILL_FENCED}")
            }
            Progress::Aborted => "aborted: the source accepts writes again".into(),
        };
        self.output.write_note(&note);
    }

    async fn probe(&self, address: &str) -> Probe {
        if self.proxies.iter().any(|proxy| proxy == address) {
            return Probe::Refuses;
        }
        let attempt = async {
            for socket in lookup_host(address).await? {
                match TcpStream::connect(socket).await {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                    // `localhost` may resolve to `::1` on a machine without IPv6.
                    Err(error)
                        if socket.ip().is_loopback()
                            && error.kind() == ErrorKind::AddrNotAvailable => {}
                    connected => return connected.map(|_| Probe::Accepts),
                }
            }
            Ok(Probe::Refuses)
        };
        let probe =
            timeout(PROBE_TIMEOUT, attempt).await.unwrap_or(Err(ErrorKind::TimedOut.into()));
        probe.unwrap_or_else(|error| Probe::Unknown(error.to_string()))
    }

    fn max_pause_ms(&self) -> u64 {
        self.max_pause_ms
    }

    async fn check_servers(&self) -> Result<(), Error> {
        let differences = inspections::differences(self.config).await?;
        if differences.is_empty() {
            self.output.write_note("compared TLS and authentication settings: no difference");
        } else if !self.allows_differences {
            return Err(Error::ServersDiffer(differences));
        }
        for difference in &differences {
            self.output.write_note(&format!("warning: {difference}"));
        }
        Ok(())
    }

    async fn find_answer(&self, source: u64) -> Result<Option<String>, Error> {
        let is_of_source = |answer: &SourceAnswer| {
            answer.cluster.is_none_or(|id| id == source) && !self.proxies.contains(&answer.address)
        };
        let (own, others) =
            tokio::join!(self.connector.answers(), inspections::answers(self.config));
        let own = own.into_iter().map(|answer| ("this command".into(), answer));
        let found = own.chain(others?).find(|(_, answer)| is_of_source(answer));
        Ok(found.map(|(asker, SourceAnswer { address, error, .. })| {
            let error = error.map(|why| format!(", with an error: {why}")).unwrap_or_default();
            format!("{address} responds to {asker}{error}")
        }))
    }

    fn stop_source(&self) -> StopCommand {
        self.stop.poll()
    }
}

/// Adds an exit code and a hint to an error from the cutover protocol.
pub(super) fn problem(error: Error) -> Problem {
    let (exit, hint) = match &error {
        Error::Source(_) => (
            Exit::NotSent,
            "check --source and its credentials; raft status shows whether a cutover is still in \
             progress",
        ),
        Error::Cluster(_) => (Exit::Unknown, RESUME_OR_ABORT),
        Error::NoStandby => {
            (Exit::Refused, "start empty servers with --source, and pass them in --endpoints")
        }
        Error::Promoted => {
            (Exit::Refused, "it may have accepted writes, so the source must never serve again")
        }
        Error::OtherSource { .. } => (Exit::Identity, "pass the same --source as the servers use"),
        Error::Diverged(_) | Error::Differs { .. } | Error::Gap(_) => {
            (Exit::Damaged, DIVERGENCE_ADVICE)
        }
        Error::Compacted => (
            Exit::Refused,
            "configure the source to retain its history for longer than the key comparison takes, \
             then run the command again",
        ),
        Error::NotImported(_) => (Exit::Refused, "fix the cause, then run the command again"),
        Error::ForeignFence(_) => (
            Exit::Refused,
            "find out whether corruption or another standby raised the alarm; etcdctl alarm disarm \
             clears it",
        ),
        Error::FenceLifted | Error::UsersChanged | Error::MembersChanged => (
            Exit::Refused,
            "make sure that nobody disarms alarms or changes users or members, then run the command \
             again",
        ),
        Error::Unreachable(..) => (
            Exit::Refused,
            "start or remove that member of the source, or run this command on a machine that can \
             reach all of the source's addresses",
        ),
        Error::StopFailed(_) | Error::NotStopped(..) => (
            Exit::Refused,
            "the source is still fenced; run the command again to resume, or add --abort. If the \
             address belongs to a proxy, add --proxy; if the machine is lost, use --source-lost",
        ),
        Error::NotLost(_) => (
            Exit::Refused,
            "both clusters would accept writes. Either fix the problems that raft status reports \
             and omit --source-lost, or stop all members of the source first. If the address \
             belongs to a proxy, add --proxy",
        ),
        Error::ServersDiffer(_) => (
            Exit::Refused,
            "the source was not fenced. Restart the standby's servers with the same client \
             settings as the source; if the differences are intended, add --allow-differences",
        ),
        Error::Lagging { .. } | Error::PauseTooLong(_) => {
            (Exit::Refused, "try again when the source's write load is lower, or raise --max-pause")
        }
        Error::Unfit(_) | Error::Stalled(_) | Error::StaleStep => {
            (Exit::Refused, "check raft status, then run the command again, or add --abort")
        }
    };
    Problem::new(exit, error.to_string()).hint(hint)
}
