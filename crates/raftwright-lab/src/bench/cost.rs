//! Work of the servers for each committed entry, or for each answer.

use std::collections::BTreeMap;
use std::time::Duration;

use raftwright_cli::client::ClientConfig;
use raftwright_cli::errors::Problem;
use raftwright_cli::output::Table;
use raftwright_protocol::stats::Stats;
use raftwright_protocol::{Address, MembersView, NodeStatus};
use serde::Serialize;

/// Timeout for a status request, so that a silent server does not delay the rest for long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Servers, each with its status at one moment of the benchmark.
type Statuses = Vec<(Address, NodeStatus)>;

/// Resources that one server used during the benchmark's measurement, such as processor time and
/// syncs.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct ServerCost {
    address: String,
    role: &'static str,
    /// Entries that this server committed, or answers of all servers together.
    operations: u64,
    /// Increase of each of [`COUNTERS`], by its key.
    counts: BTreeMap<&'static str, u64>,
    sync_p50_us: u64,
    sync_p99_us: u64,
}

/// Counter: its heading, its key in JSON, and the function that reads it.
type CostCounter = (&'static str, &'static str, fn(&Stats) -> u64);

const PROCESSOR: &str = "processor_us";

const COUNTERS: [CostCounter; 8] = [
    ("syncs", "syncs", |stats| stats.syncs),
    ("writes", "log_writes", |stats| stats.counters.log_writes),
    ("log bytes", "log_bytes", |stats| stats.counters.log_bytes),
    ("appends", "appends", |stats| stats.counters.appends_sent + stats.counters.appends_received),
    ("reads", "socket_reads", |stats| stats.counters.socket_reads),
    ("sends", "socket_writes", |stats| stats.counters.socket_writes),
    ("wake-ups", "wakeups", |stats| stats.counters.wakeups),
    ("CPU us", PROCESSOR, |stats| stats.processor_us),
];

/// Returns the status of all servers that answer.
pub(super) fn request_statuses(
    config: &ClientConfig,
    members: &[Address],
) -> Result<Statuses, Problem> {
    let mut asked = Vec::new();
    for member in members {
        let one = config.with_endpoints(vec![member.clone()]).with_timeout(TIMEOUT);
        let client = one.client_without_notices()?;
        asked.push((member.clone(), client.status(), client));
    }
    let answers =
        asked.into_iter().filter_map(|(at, status, _client)| Some((at, status.wait().ok()?)));
    Ok(answers.collect())
}

/// Returns the resources that each server used between `before` and `after`. Leaves out servers
/// that are missing in one of them, or that restarted in between.
pub(super) fn server_costs(
    view: &MembersView,
    before: &Statuses,
    after: &Statuses,
    answers: Option<u64>,
) -> Vec<ServerCost> {
    let cost = |(address, after): &(Address, NodeStatus)| {
        let (_, before) = before.iter().find(|(other, _)| other == address)?;
        let entries = after.commit_index.0.checked_sub(before.commit_index.0)?;
        let difference = |(_, key, read): &CostCounter| {
            Some((*key, read(&after.stats).checked_sub(read(&before.stats))?))
        };
        let leads = view.members.iter().any(|row| row.leader && row.address == address.to_string());
        Some(ServerCost {
            address: address.to_string(),
            role: if leads { "leader" } else { "follower" },
            operations: answers.unwrap_or(entries),
            counts: COUNTERS.iter().map(difference).collect::<Option<_>>()?,
            sync_p50_us: after.stats.sync_p50_us,
            sync_p99_us: after.stats.sync_p99_us,
        })
    };
    after.iter().filter_map(cost).collect()
}

impl ServerCost {
    /// Returns the increase of a server's counter for each operation of the benchmark.
    fn per_operation(&self, key: &str) -> f64 {
        let count = self.counts.get(key).copied().unwrap_or_default();
        count as f64 / self.operations.max(1) as f64
    }

    /// Returns the microseconds of a server's processor time for each operation of the benchmark.
    pub(super) fn processor_us(&self) -> f64 {
        self.per_operation(PROCESSOR)
    }
}

/// Returns a table of the resources that each server used, with one row for each.
pub(super) fn cost_table(costs: &[ServerCost]) -> Table {
    let mut headings = vec!["server", "role"];
    headings.extend(COUNTERS.iter().map(|(heading, _, _)| *heading));
    headings.extend(["sync p50 us", "p99 us"]);
    let mut table = Table::new(&headings);
    for cost in costs {
        let mut cells = vec![cost.address.clone(), cost.role.into()];
        for (_, key, _) in COUNTERS {
            let each = cost.per_operation(key);
            cells.push(if each < 10.0 { format!("{each:.3}") } else { format!("{each:.0}") });
        }
        cells.extend([cost.sync_p50_us.to_string(), cost.sync_p99_us.to_string()]);
        table.add_row(cells);
    }
    table
}
