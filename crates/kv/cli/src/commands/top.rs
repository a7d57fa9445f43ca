//! `raft top`: shows which clients cause the load, and which key prefixes fill the store.
//!
//! Each member measures only the requests that it serves. The command therefore queries all members
//! in parallel, as `raft status` does, and adds up their reports.

mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};
use raftwright::KnownMember;
use raftwright_etcd_api::MEMBER_NAME;
use raftwright_etcd_api::top::{DEPTH_MAX, Report, SECONDS_MAX};
use raftwright_protocol::{MembershipState, Sections, fill};
use raftwright_replica::StateMachine;
use raftwright_replica::notice::escaped;
use raftwright_store::Store;
use serde::Deserialize;
use serde_json::{Value, json};

use super::status::report::StatusReport;
use super::status::survey::{SurveyedServer, choose_cluster, survey_servers};
use super::status::watch;
use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::{Format, with_format_version};
use crate::route::Route;
use crate::values::parse_interval;

pub(super) use view::{describe_client, describe_prefix, format_share};

/// Default length of the reported time window, in seconds.
pub(super) const SECONDS: u32 = 10;

/// Default refresh interval on a terminal.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of requests while waiting for the prefix sizes of a large store. A server counts
/// for 0.3 s before it responds to each request.
const ATTEMPTS_MAX: usize = 20;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct TopArgs {
    /// Length of the time window to report, up to 60 seconds
    #[arg(long, value_name = "SECONDS", default_value_t = SECONDS, value_parser = parse_seconds)]
    last: u32,
    /// Number of path levels in a key prefix, up to 4; for example, /registry/pods/ has 2 [default:
    /// 2, or more if all keys share those levels and one part dominates]
    #[arg(long, value_name = "LEVELS", value_parser = parse_depth)]
    depth: Option<usize>,
    /// Sort order of the client, call and prefix tables
    #[arg(long, value_enum, default_value_t)]
    sort: Order,
    /// Maximum number of rows per table [default: 10, or as many as fit the terminal]
    #[arg(long, value_name = "NUMBER", value_parser = parse_rows)]
    rows: Option<usize>,
    /// Print once and exit, even on a terminal
    #[arg(long, conflicts_with = "watch")]
    once: bool,
    /// Refresh at this interval until q or Ctrl-C is pressed, even if the output is not a terminal
    /// [default: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = parse_interval)]
    watch: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, ValueEnum)]
enum Order {
    /// Calls and bytes combined; 4 KiB counts as one call
    #[default]
    Load,
    /// Number of calls
    Calls,
    /// Bytes received and sent
    Bytes,
    /// Total duration of the calls
    Time,
}

/// The combined load report of all members.
#[derive(Debug, Default)]
pub(super) struct ClusterTop {
    pub(super) report: Report,
    /// Addresses of the members whose reports are included.
    members: Vec<String>,
    /// The address of each server that returned no report, and the reason.
    missing: Vec<(String, String)>,
    /// Whether a member has withheld its report because this client lacks the cluster secret.
    pub(super) needs_secret: bool,
    /// Member names by address, for the members that have a name.
    names: BTreeMap<String, String>,
}

pub(super) fn parse_seconds(text: &str) -> Result<u32, String> {
    let seconds = parse_interval(text).map(|time| time.as_secs_f64().ceil() as u32).ok();
    let error = || format!("must be a duration of up to {SECONDS_MAX} seconds, such as 30 or 1m");
    seconds.filter(|seconds| *seconds <= SECONDS_MAX).ok_or_else(error)
}

fn parse_rows(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|rows| *rows > 0).ok_or("must be a positive number")
}

pub(super) fn parse_depth(text: &str) -> Result<usize, String> {
    let depth = text.parse().ok().filter(|depth| (1..=DEPTH_MAX).contains(depth));
    depth.ok_or_else(|| format!("must be a number from 1 to {DEPTH_MAX}"))
}

/// Returns the report sections that request the load of the last `top_seconds` seconds.
pub(super) fn sections(top_seconds: u32) -> Sections {
    fill!(Sections { top_seconds })
}

const NEEDS_SECRET: &str = "load statistics require the cluster secret";

fn address_and_name(member: &KnownMember) -> Option<(String, String)> {
    let name = member.data.get(MEMBER_NAME).filter(|name| !name.is_empty())?;
    Some((member.address.clone(), name.clone()))
}

impl TopArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = self.client.load(context)?;
        let output = &context.output;
        let ask = || survey_servers(&config, sections(self.last));
        // Only the first poll fails if no member reports. Later refreshes tolerate a brief outage.
        let first = ClusterTop::with_sizes(ask, self.depth, &config.route)?;
        let layout = view::Layout { order: self.sort, rows: self.rows, fits_height: false };
        let document = |top: &ClusterTop| match output.format {
            Format::Table => layout.format(top),
            Format::Plain => {
                output.write_notes(top.missing_lines());
                layout.format_plain(top)
            }
            Format::Json | Format::Jsonl => with_format_version(top.object()).to_string() + "\n",
        };

        let is_live = !self.once && watch::draws_in_place(output);
        let Some(interval) = self.watch.or(is_live.then_some(INTERVAL)) else {
            return output.write_text(&document(&first));
        };
        let mut first = Some(first);
        let poll = || match first.take() {
            Some(top) => Ok(top),
            None => ask().map(|surveyed| ClusterTop::of(&surveyed, self.depth)),
        };
        let text = |top: &ClusterTop| view::Layout { fits_height: true, ..layout }.format(top);
        let piped = |top: &ClusterTop| anstream::adapter::strip_str(&document(top)).to_string();
        watch::run(poll, text, piped, interval, output)?;
        Ok(())
    }
}

impl ClusterTop {
    /// Adds up the load reports in the responses of the surveyed servers.
    pub(super) fn of(surveyed: &[SurveyedServer], depth: Option<usize>) -> Self {
        let mut top = Self::default();
        let cluster = choose_cluster(surveyed);
        for SurveyedServer { address, answer, .. } in surveyed {
            let report = match answer {
                Err(error) => Err(error.to_string()),
                Ok(response)
                    if response.status.membership_state != MembershipState::Member
                        || response.status.cluster != cluster =>
                {
                    Err("not a member of this cluster".into())
                }
                // The same server may have responded at two addresses.
                Ok(response) if top.members.contains(&response.status.address) => continue,
                Ok(response) => match response.top.as_ref().map(Report::deserialize) {
                    Some(Ok(report)) => Ok((&response.status, report)),
                    // The built-in store always measures its load, so the server has withheld the
                    // report. A server that identifies its peers by etcd's rules shows only its status
                    // to clients without the secret.
                    _ if response.status.stats.state_machine == Store::NAME => {
                        top.needs_secret = true;
                        Err(NEEDS_SECRET.into())
                    }
                    _ => Err("its application does not collect load statistics".into()),
                },
            };
            match report {
                Ok((status, report)) => {
                    top.members.push(status.address.clone());
                    top.names.extend(status.members.iter().filter_map(address_and_name));
                    top.report.merge(report);
                }
                Err(why) => top.missing.push((address.to_string(), why)),
            }
        }
        top.report.set_depth(depth);
        top
    }

    /// Calls `ask` until the prefix sizes have been counted, at most [`ATTEMPTS_MAX`] times. Fails
    /// if no member returns a report.
    pub(super) fn with_sizes(
        ask: impl Fn() -> Result<Vec<SurveyedServer>, Problem>,
        depth: Option<usize>,
        route: &Route,
    ) -> Result<Self, Problem> {
        let mut top = Self::default();
        for _ in 0..ATTEMPTS_MAX {
            let surveyed = ask()?;
            top = Self::of(&surveyed, depth);
            if top.members.is_empty() {
                return Err(top.problem(&surveyed, route));
            }
            if top.report.sizes.is_some() {
                break;
            }
        }
        Ok(top)
    }

    /// Returns the error for the case that none of the responses contains a load report.
    fn problem(&self, surveyed: &[SurveyedServer], route: &Route) -> Problem {
        let (address, why) = self.missing.first().cloned().unwrap_or_default();
        match StatusReport::of(surveyed, route).overriding_problem() {
            Some(problem) if problem.exit == Exit::Denied => {
                let what = format!("{}; raft top needs the role root", problem.what);
                problem.with_description(what)
            }
            Some(problem) => problem,
            None if self.needs_secret => {
                let what = format!("access denied by {address}: {NEEDS_SECRET}");
                Problem::new(Exit::Denied, what).hint(
                    "create a secret file with raft auth secret, and set RAFT_SECRET_FILE to that \
                     file for all servers and for this command",
                )
            }
            None => Problem::new(Exit::NotFound, format!("no report from {address}: {why}"))
                .hint("to check the members, run: raft status"),
        }
    }

    /// Returns one line for each server that returned no report.
    fn missing_lines(&self) -> impl Iterator<Item = String> {
        self.missing.iter().map(|(address, why)| {
            escaped(&format!("not including {}: {why}", self.name_of(address))).to_string()
        })
    }

    /// Returns the name of a server, or its address if it has none.
    fn name_of<'a>(&'a self, address: &'a str) -> &'a str {
        self.names.get(address).map_or(address, String::as_str)
    }

    /// Returns the document that `-o json` prints.
    pub(super) fn object(&self) -> Value {
        let missing =
            self.missing.iter().map(|(address, why)| json!({ "address": address, "error": why }));
        let mut object = json!(self.report);
        object["total"] = json!(self.report.calls.calls.total());
        object["members"] = json!(self.members);
        object["names"] = json!(self.names);
        object["missing"] = missing.collect();
        object
    }
}
