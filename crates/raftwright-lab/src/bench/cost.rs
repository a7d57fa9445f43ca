//! Computes the resources that each server used per operation during `raft bench`, from the
//! counters in its status.

use std::collections::BTreeMap;
use std::time::Duration;

use raftwright_cli::client::ClientConfig;
use raftwright_cli::errors::Problem;
use raftwright_cli::output::Table;
use raftwright_protocol::stats::Stats;
use raftwright_protocol::{Address, MembersView, NodeStatus};
use serde::Serialize;

/// Timeout for a status request. It limits how long an unresponsive server can delay the benchmark.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The status of each server at one point in the benchmark.
type Statuses = Vec<(Address, NodeStatus)>;

/// The resources that one server used during the measurement, such as CPU time and fsyncs.
#[derive(Debug, PartialEq, Serialize)]
pub(super) struct ServerCost {
    address: String,
    role: &'static str,
    /// The number by which the counters are divided: the entries that this server committed or, if
    /// the workload has gets, the successful requests to the whole cluster.
    operations: u64,
    /// How much each of the [`COUNTERS`] increased, by JSON key.
    counts: BTreeMap<&'static str, u64>,
    sync_p50_us: u64,
    sync_p99_us: u64,
}

/// A counter to report: its column heading, its JSON key, and a function that reads it.
type CostCounter = (&'static str, &'static str, fn(&Stats) -> u64);

/// JSON key of the CPU time counter.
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

/// Requests the status of all `members` concurrently. Members that do not respond are omitted from
/// the result.
pub(super) fn request_statuses(
    config: &ClientConfig,
    members: &[Address],
) -> Result<Statuses, Problem> {
    let mut pending = Vec::new();
    for member in members {
        let member_config = config.with_endpoints(vec![member.clone()]).with_timeout(TIMEOUT);
        let client = member_config.client_without_notices()?;
        pending.push((member.clone(), client.status(), client));
    }

    let mut statuses = Vec::new();
    for (address, response, _client) in pending {
        // The cost covers only the members that respond.
        if let Ok(status) = response.wait() {
            statuses.push((address, status));
        }
    }
    Ok(statuses)
}

/// Returns the resources that each server used between `before` and `after`.
///
/// A server is omitted if it is missing from either list, or if one of its counters decreased,
/// which means that it restarted. If `answers` is set, it replaces the number of committed entries
/// as the number of operations.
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
    /// Returns the average increase of the counter `key` per operation.
    fn per_operation(&self, key: &str) -> f64 {
        let count = self.counts.get(key).copied().unwrap_or_default();
        count as f64 / self.operations.max(1) as f64
    }

    /// Returns the server's CPU time per operation, in microseconds.
    pub(super) fn processor_us(&self) -> f64 {
        self.per_operation(PROCESSOR)
    }
}

/// Returns a table with one row per server that shows its resource usage per operation.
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
