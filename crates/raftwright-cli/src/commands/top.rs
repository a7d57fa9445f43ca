//! `raft top`: shows who causes the load, and what fills the store. All members are asked at once, as by `raft status`,
//! and their reports are added up.

mod view;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, ValueEnum};
use raftwright::KnownMember;
use raftwright_etcd::MEMBER_NAME;
use raftwright_etcd::top::{DEPTH_MAX, Report, SECONDS_MAX};
use raftwright_protocol::{MembershipState, Sections, ServerReport, fill};
use raftwright_server::StateMachine;
use raftwright_server::notice::escaped;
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

/// Default number of seconds whose calls are shown.
pub(super) const SECONDS: u32 = 10;

/// Default interval of the refresh in a terminal.
const INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of requests for the sizes of a large store. A server answers each after 0.3 s of counting.
const ATTEMPTS_MAX: usize = 20;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct TopArgs {
    /// Show the calls of this many seconds, up to 60
    #[arg(long, value_name = "SECONDS", default_value_t = SECONDS, value_parser = parse_seconds)]
    last: u32,
    /// Levels of a prefix, up to 4; /registry/pods/ has two [default: 2, or more if all keys share them and one part stands out]
    #[arg(long, value_name = "LEVELS", value_parser = parse_depth)]
    depth: Option<usize>,
    /// Order of clients, calls and prefixes in tables
    #[arg(long, value_enum, default_value_t)]
    sort: Order,
    /// Rows of each table [default: 10, or as many as fit the terminal]
    #[arg(long, value_name = "NUMBER", value_parser = parse_rows)]
    rows: Option<usize>,
    /// Print once, also in a terminal
    #[arg(long, conflicts_with = "watch")]
    once: bool,
    /// Repeat at this interval until q or Ctrl-C, also outside of a terminal [default: 2]
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = parse_interval)]
    watch: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, ValueEnum)]
enum Order {
    /// Calls and bytes together: 4 KiB count as one call
    #[default]
    Load,
    /// Number of calls
    Calls,
    /// Bytes in both directions
    Bytes,
    /// Sum of the durations
    Time,
}

/// The sum of the members' reports.
#[derive(Debug, Default)]
pub(super) struct ClusterTop {
    pub(super) report: Report,
    /// Addresses of the members that have reported.
    members: Vec<String>,
    /// The other servers, each with the reason.
    missing: Vec<(String, String)>,
    /// Names of the members that have one, by their addresses.
    names: BTreeMap<String, String>,
}

pub(super) fn parse_seconds(text: &str) -> Result<u32, String> {
    let seconds = parse_interval(text).map(|time| time.as_secs_f64().ceil() as u32).ok();
    let error = || format!("must be a time of up to {SECONDS_MAX} seconds, such as 30 or 1m");
    seconds.filter(|seconds| *seconds <= SECONDS_MAX).ok_or_else(error)
}

fn parse_rows(text: &str) -> Result<usize, &'static str> {
    text.parse().ok().filter(|rows| *rows > 0).ok_or("must be a number above zero")
}

pub(super) fn parse_depth(text: &str) -> Result<usize, String> {
    let depth = text.parse().ok().filter(|depth| (1..=DEPTH_MAX).contains(depth));
    depth.ok_or_else(|| format!("must be a number from 1 to {DEPTH_MAX}"))
}

/// Returns the request for a report about the last seconds.
pub(super) fn sections(top_seconds: u32) -> Sections {
    fill!(Sections { top_seconds })
}

const NEEDS_SECRET: &str = "it shows its load only to those who have the secret";

fn explain_no_report(said: &ServerReport) -> &'static str {
    // A server that knows its members by etcd's rules gives only its status to others.
    match said.status.stats.state_machine == Store::NAME {
        true => NEEDS_SECRET,
        false => "its program does not measure the load",
    }
}

fn address_and_name(member: &KnownMember) -> Option<(String, String)> {
    let name = member.data.get(MEMBER_NAME).filter(|name| !name.is_empty())?;
    Some((member.address.clone(), name.clone()))
}

impl TopArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = self.client.load(context)?;
        let output = &context.output;
        let ask = || survey_servers(&config, sections(self.last));
        // Only the first look must succeed: a cluster may be away for a moment.
        let first = ClusterTop::with_sizes(ask, self.depth, &config.route)?;
        let layout = view::Layout { order: self.sort, rows: self.rows, fits_height: false };
        let document = |top: &ClusterTop| match output.format {
            Format::Table => layout.format(top),
            Format::Plain => {
                top.missing_lines().for_each(|line| output.write_note(&line));
                layout.format_plain(top)
            }
            Format::Json | Format::Jsonl => with_format_version(top.object()).to_string() + "\n",
        };
        let is_live = !self.once && watch::draws_in_place(output);
        let Some(interval) = self.watch.or(is_live.then_some(INTERVAL)) else {
            return output.write_text(&document(&first));
        };
        let mut first = Some(first);
        let look = || first.take().map_or_else(|| Ok(ClusterTop::of(&ask()?, self.depth)), Ok);
        let text = |top: &ClusterTop| view::Layout { fits_height: true, ..layout }.format(top);
        let piped = |top: &ClusterTop| anstream::adapter::strip_str(&document(top)).to_string();
        watch::run(look, text, piped, interval, output).map(drop)
    }
}

impl ClusterTop {
    /// Adds up the reports in these answers.
    pub(super) fn of(heard: &[SurveyedServer], depth: Option<usize>) -> Self {
        let mut top = Self::default();
        let cluster = choose_cluster(heard);
        for SurveyedServer { address, answer } in heard {
            let report = match answer {
                Err(error) => Err(error.to_string()),
                Ok(said)
                    if said.status.membership_state != MembershipState::Member
                        || said.status.cluster != cluster =>
                {
                    Err("it is no member of this cluster".into())
                }
                // One server may have answered under two addresses.
                Ok(said) if top.members.contains(&said.status.address) => continue,
                Ok(said) => (said.top.as_ref().and_then(|json| Report::deserialize(json).ok()))
                    .map(|report| (&said.status, report))
                    .ok_or_else(|| explain_no_report(said).into()),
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

    /// Asks until the sizes are counted, or for some seconds. Fails if no member reports.
    pub(super) fn with_sizes(
        ask: impl Fn() -> Result<Vec<SurveyedServer>, Problem>,
        depth: Option<usize>,
        route: &Route,
    ) -> Result<Self, Problem> {
        let mut top = Self::default();
        for _ in 0..ATTEMPTS_MAX {
            let heard = ask()?;
            top = Self::of(&heard, depth);
            if top.members.is_empty() {
                return Err(top.problem(heard, route));
            }
            if top.report.sizes.is_some() {
                break;
            }
        }
        Ok(top)
    }

    /// Returns the error for answers of which none has a report.
    fn problem(&self, heard: Vec<SurveyedServer>, route: &Route) -> Problem {
        let (address, why) = self.missing.first().cloned().unwrap_or_default();
        match StatusReport::of(heard, route).overriding_problem() {
            Some(problem) if problem.exit == Exit::Denied => {
                let what = format!("{}; raft top needs the role root", problem.what);
                problem.with_description(what)
            }
            Some(problem) => problem,
            None if self.needs_secret() => Problem::new(Exit::Denied, format!("access denied by {address}: {NEEDS_SECRET}"))
                .hint("give the same file to all servers and to this command in RAFT_SECRET_FILE; raft auth secret creates one"),
            None => Problem::new(Exit::NotFound, format!("no report from {address}: {why}")).hint("for the state of the members, run: raft status"),
        }
    }

    pub(super) fn needs_secret(&self) -> bool {
        self.missing.iter().any(|(_, why)| why == NEEDS_SECRET)
    }

    /// Returns a line for each server that has not reported.
    fn missing_lines(&self) -> impl Iterator<Item = String> {
        let line =
            |(address, why): &(String, _)| format!("without {}: {why}", self.name_of(address));
        self.missing.iter().map(line).map(|line| escaped(&line).to_string())
    }

    /// Returns the name of a server, or its address if it has none.
    fn name_of<'a>(&'a self, address: &'a str) -> &'a str {
        self.names.get(address).map_or(address, String::as_str)
    }

    /// Returns the document of `-o json`.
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
