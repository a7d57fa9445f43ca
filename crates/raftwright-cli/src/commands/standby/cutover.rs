//! `raft standby cutover`: promotes a standby.

mod inspections;
mod stop;

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use clap::Args;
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

/// Default time limit of a request. The standby answers none while it publishes an import.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// Time limit for a connection to an address of the source.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const STILL_FENCED: &str = "the source may still be fenced, and refuse writes; run: raft standby cutover --abort --source URLS";

const GO_ON: &str = "run the same command again to go on, or add --abort to go back to the source";

#[derive(Debug, PartialEq, Args)]
pub(crate) struct CutoverArgs {
    /// Shell command that disables and kills all members of the source at once [default: ask for that, and wait]
    #[arg(long, value_name = "COMMAND")]
    stop: Option<String>,
    /// Client addresses in the source's list of members that belong to a proxy, and so stay open
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',')]
    proxy: Vec<String>,
    /// Abort unless the standby has all of the source this long after the fence, which waits for a lag of a fifth of it [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "source_lost")]
    max_pause: Option<Duration>,
    /// Only warn if a server of the standby treats clients differently from the source, or cannot be checked
    #[arg(long, conflicts_with = "source_lost")]
    allow_differences: bool,
    /// Check everything, compare all keys, and print the plan
    #[arg(long)]
    dry_run: bool,
    /// End a cutover before its promotion, and let the source accept writes again
    #[arg(long, conflicts_with_all = ["dry_run", "source_lost"])]
    abort: bool,
    /// Promote without the source, which is lost for good: its last writes may be missing
    #[arg(long, conflicts_with = "stop")]
    source_lost: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    client: ClientArgs,
}

/// The user of the command, and this machine.
struct Terminal<'a> {
    output: Printer,
    config: &'a ClientConfig,
    connector: &'a Connector,
    stop: Stopper,
    max_pause_ms: u64,
    allows_differences: bool,
    proxies: Vec<String>,
    compared: RefCell<ProgressLine>,
    fenced: Cell<Option<Instant>>,
}

fn await_standby(config: &ClientConfig, output: &Printer) -> Result<Standby, Problem> {
    let read = || read_standby(config, output, Consistency::Linearizable);
    if let Some(state) = read()? {
        return Ok(state);
    }
    // This changes nothing. A new leader with a source holds it back until its store is a standby.
    let barrier = Command::RenewLeases(Vec::new()).encode();
    config.wait(config.store_client(output)?.write(barrier), READ)?;
    read()?.ok_or_else(|| problem(Error::NoStandby))
}

/// Returns the client URLs that the servers of the standby advertise.
fn own_urls(config: &ClientConfig) -> Result<Vec<ClientUrl>, Problem> {
    let reports =
        survey_servers(config, Sections::STATUS)?.into_iter().filter_map(|it| it.answer.ok());
    let lists =
        reports.filter_map(|mut report| report.status.stats.member_data.remove(MEMBER_CLIENT_URLS));
    Ok(lists
        .flat_map(|list| Vec::from_iter(list.split(',').filter_map(|url| url.parse().ok())))
        .collect())
}

impl CutoverArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let mut config = self.client.load(context)?;
        let output = &context.output;
        let source = self.source.load()?;
        if source.is_none() && !self.source_lost {
            let hint = "give the source's client URLs in --source or RAFT_SOURCE; if it is lost for good, --source-lost";
            return Err(Problem::usage("the cutover needs the URLs of the source").hint(hint));
        }
        let state = await_standby(&config, output)?;
        if state.phase == Phase::Promoted && !self.abort {
            let object = json!({ "promoted": true, "revision": state.revision, "fenced_ms": null });
            return output.write_line("this cluster is promoted already", object);
        }
        let is_new = matches!(state.phase, Phase::Importing | Phase::Following)
            && !self.abort
            && !self.source_lost;
        let own_urls = is_new.then(|| own_urls(&config)).transpose()?;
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
                "interrupted: the source may be fenced. Run the same command again to go on, or add --abort to it",
                output,
            )?;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(|error| Problem::of_thread(&error))?.block_on(async {
            if let Some(own_urls) = own_urls {
                let mut warnings = connector.warnings(&own_urls).await.map_err(problem)?;
                warnings.extend(state.may_be_fenced.then(|| STILL_FENCED.into()));
                warnings.iter().for_each(|text| output.write_note(&format!("warning: {text}")));
            }
            match (self.source_lost, self.abort, self.dry_run) {
                (true, ..) => promote_without_source(cluster, terminal, self.dry_run).await,
                (_, true, _) => abort(cluster, connector, output).await,
                (.., true) => terminal.show_plan(cluster, &state).await,
                _ => terminal.cutover(cluster).await,
            }
        })
    }
}

impl Terminal<'_> {
    async fn show_plan(&self, cluster: &StandbyCluster, state: &Standby) -> Result<(), Problem> {
        if matches!(state.phase, Phase::Fencing | Phase::Stopping) {
            let what = format!(
                "a cutover is in its phase {}: the source may be fenced",
                state.phase.name()
            );
            return Err(Problem::new(Exit::Refused, what)
                .hint("leave out --dry-run to go on, or use --abort"));
        }
        let source = self.connector.connect().await.map_err(problem)?;
        let plan = migrate::check(cluster, &source, self).await.map_err(problem)?;
        let stop = self
            .stop
            .command()
            .map_or("wait until you stop the source".into(), |it| format!("run: {it}"));
        let text = format!(
            "The standby equals the source at revision {}: {}. Nothing was changed. A cutover would:\n\
             1. copy the users again, and fence the source with the alarm CORRUPT; from then on, writes fail\n\
             2. copy the last revisions and {}, or abort after {}\n\
             3. {stop}\n\
             4. wait until each of these is ours or refuses connections: {}\n\
             5. promote the standby; writes work again, and each lease has its full TTL",
            plan.revision,
            format_count(plan.keys, "key"),
            format_count(plan.leases, "lease"),
            format_seconds(self.max_pause_ms),
            plan.addresses.join(", "),
        );
        let object = json!({
            "promoted": false, "revision": plan.revision, "keys": plan.keys, "leases": plan.leases,
            "addresses": plan.addresses, "stop": self.stop.command(), "max_pause_ms": self.max_pause_ms,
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
        self.output.write_note("never start the source again; remove --source or RAFT_SOURCE from these servers at their next restart");
        Ok(())
    }
}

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
    let source = if lifted == 0 { "had no fence of this standby" } else { "accepts writes again" };
    let text = format!("aborted: the standby goes on following, and the source {source}");
    output.write_line(&text, json!({ "promoted": false, "lifted_fences": lifted }))
}

async fn promote_without_source(
    cluster: &StandbyCluster,
    terminal: &Terminal<'_>,
    is_dry: bool,
) -> Result<(), Problem> {
    let output = &terminal.output;
    let state = match is_dry {
        true => migrate::check_lost(cluster, terminal).await,
        false => migrate::promote_without_source(cluster, terminal).await,
    };
    let state = state.map_err(problem)?;
    if let Some(why) = state.trouble() {
        output.write_note(&format!("the standby's last problem was: {why}"));
    }
    let revision = state.revision;
    let lag_ms = state.lag_ms(date_ms());
    let text = format!(
        "{} without the source. These may be missing:\n\
         - all changes after revision {revision}; the source had at least {} more\n\
         - the writes that it has acknowledged in the last {}\n\
         - leases and changes of users from the seconds before that\n\
         The revision jumps ahead, as after a restore, so watches end and clients read again. The source must never \
         serve again: nothing has fenced it.",
        if is_dry { "Nothing was changed. The standby would be promoted" } else { "Promoted" },
        state.lag_revisions(),
        format_seconds(lag_ms),
    );
    let object = json!({
        "promoted": !is_dry, "revision": revision, "source_revision": state.source_revision, "lag_ms": lag_ms,
    });
    output.write_line(&text, object)
}

impl Operator for Terminal<'_> {
    fn report(&self, progress: Progress) {
        let note = match progress {
            Progress::Importing => "waiting for the standby's import of the source".into(),
            Progress::Compared(done, all) if done < all => {
                return self.compared.borrow_mut().show_count(done, all, &format!("{all} keys"));
            }
            Progress::Compared(all, _) => {
                self.compared.borrow_mut().clear();
                format!("compared {}: no difference", format_count(all, "key"))
            }
            Progress::Lagging(ms) => {
                format!("the standby is {} behind; waiting for a smaller lag", format_seconds(ms))
            }
            Progress::Lifted => "lifted the fence: writes work again".into(),
            Progress::Fencing => {
                self.fenced.set(Some(Instant::now()));
                "fencing the source: writes pause".into()
            }
            Progress::Copied(revision) => {
                format!("copied revision {revision} and the leases")
            }
            Progress::NotAborted => format!("warning: {STILL_FENCED}"),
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
                    // `localhost` may name `::1` on a machine without IPv6.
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
            self.output.write_note("compared TLS and logins at each server: no difference");
        } else if !self.allows_differences {
            return Err(Error::ServersDiffer(differences));
        }
        differences.iter().for_each(|text| self.output.write_note(&format!("warning: {text}")));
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
            format!("{address} answers {asker}{error}")
        }))
    }

    fn stop_source(&self) -> StopCommand {
        self.stop.poll()
    }
}

pub(super) fn problem(error: Error) -> Problem {
    let (exit, hint) = match &error {
        Error::Source(_) => (
            Exit::NotSent,
            "check --source and its login; raft status shows if a cutover is still in progress",
        ),
        Error::Cluster(_) => (Exit::Unknown, GO_ON),
        Error::NoStandby => {
            (Exit::Refused, "start empty servers with --source, and name them in --endpoints")
        }
        Error::Promoted => {
            (Exit::Refused, "it may have accepted writes, so the source must never serve again")
        }
        Error::OtherSource { .. } => (Exit::Identity, "give the same --source as to the servers"),
        Error::Diverged(_) | Error::Differs { .. } | Error::Gap(_) => {
            (Exit::Damaged, DIVERGENCE_ADVICE)
        }
        Error::Compacted => (
            Exit::Refused,
            "let the source keep its history for longer than a comparison takes, and run the command again",
        ),
        Error::NotImported(_) => (Exit::Refused, "remove the cause, and run the command again"),
        Error::ForeignFence(_) => (
            Exit::Refused,
            "find its cause: damage, or another standby; etcdctl alarm disarm clears it",
        ),
        Error::FenceLifted | Error::UsersChanged => (
            Exit::Refused,
            "see to it that nobody disarms alarms or changes users, and begin again",
        ),
        Error::Unreachable(..) => (
            Exit::Refused,
            "start or remove that member, or run this command on a machine that reaches all these addresses",
        ),
        Error::StopFailed(_) | Error::NotStopped(..) => (
            Exit::Refused,
            "the source is still fenced; run the command again, or with --abort; for a proxy add --proxy, for a lost machine --source-lost",
        ),
        Error::NotLost(_) => (
            Exit::Refused,
            "both would accept writes. Mend what raft status reports, and leave out --source-lost; or stop all members of the source first. For a proxy add --proxy",
        ),
        Error::ServersDiffer(_) => (
            Exit::Refused,
            "the source was not fenced. Start these servers with its settings for clients; if all this is intended, add --allow-differences",
        ),
        Error::Lagging { .. } | Error::PauseTooLong(_) => (
            Exit::Refused,
            "begin again when the source has fewer writes, or allow a longer pause with --max-pause",
        ),
        Error::Unfit(_) | Error::Stalled(_) | Error::StaleStep => {
            (Exit::Refused, "see raft status; then run the command again, or with --abort")
        }
    };
    Problem::new(exit, error.to_string()).hint(hint)
}
