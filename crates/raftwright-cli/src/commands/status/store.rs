//! The part of `raft status` and `raft why` that reports on a read-only store.
//!
//! A store rejects writes if it is a *standby*, which replicates a source cluster, or if it has
//! been *fenced* by a cutover or by `raft standby fence`.

use raftwright_etcd::{date_ms, store_problem};
use raftwright_protocol::{Consistency, MemberProblem};
use raftwright_store::StoreStatus;
use raftwright_store::standby::{Phase, Standby};
use serde_json::{Value, json};

use super::report::StatusReport;
use crate::client::ClientConfig;
use crate::commands::standby::read_standby;
use crate::output::Printer;
use crate::output::text::{format_count, format_seconds};

/// Whether the cluster's store is a standby or is fenced.
#[derive(Debug, Default)]
pub(in crate::commands) struct StoreState {
    /// The standby's state, or `None` if the cluster is not a standby or has been promoted.
    standby: Option<Standby>,
    is_fenced: bool,
    has_alarm: bool,
}

impl StoreState {
    /// Takes the state from the member with the highest applied index. This needs an additional
    /// request only if the store is a standby.
    pub(in crate::commands) fn of(
        report: &StatusReport,
        config: &ClientConfig,
        output: &Printer,
    ) -> Self {
        let stores = report.diagnosis.servers.iter().filter_map(|row| {
            let status = row.status()?;
            Some((status.applied_index, row, StoreStatus::decode(&status.stats.usage)?))
        });
        let Some((_, row, store)) = stores.max_by_key(|(applied, ..)| *applied) else {
            return Self::default();
        };
        let config = config.with_endpoints(row.address.parse().into_iter().collect());
        let standby = if store.is_standby {
            // A member that cannot be read is reported by its own row.
            read_standby(&config, output, Consistency::Local).unwrap_or_default()
        } else {
            None
        };
        Self {
            standby: standby.filter(|it| it.phase != Phase::Promoted),
            is_fenced: store.is_fenced,
            has_alarm: store.has_alarm,
        }
    }

    /// Returns the store's problem, if it has one.
    pub(super) fn problem(&self) -> Option<MemberProblem> {
        store_problem(self.standby.as_ref(), self.is_fenced, self.has_alarm, date_ms())
    }

    /// Describes the standby's progress in one line. Returns `None` if the cluster is not a
    /// standby.
    pub(in crate::commands) fn describe(&self) -> Option<String> {
        let standby = self.standby.as_ref()?;
        let lag = format_seconds(standby.lag_ms(date_ms()));
        let revision = standby.revision;
        let revisions = format_count(standby.lag_revisions() as usize, "revision");
        Some(match standby.phase {
            Phase::Importing => format!("standby: importing the source, for {lag} so far"),
            Phase::Stopping => format!(
                "standby: caught up with the fenced source at revision {revision}; waiting for the \
                 source to stop"
            ),
            _ if !standby.problem.is_empty() => format!(
                "standby: interrupted at revision {revision}, up to {lag} behind the source"
            ),
            phase => format!(
                "standby: {} at revision {revision}, {lag} and {revisions} behind the source",
                phase.name()
            ),
        })
    }

    /// Returns the standby's state as a JSON object, or `None` if the cluster is not a standby.
    pub(super) fn object(&self) -> Option<Value> {
        let standby = self.standby.as_ref()?;
        Some(json!({
            "phase": standby.phase.name(),
            "revision": standby.revision,
            "source_revision": standby.source_revision,
            "lag_ms": standby.lag_ms(date_ms()),
            "problem": self.problem().map(|problem| problem.to_string()),
        }))
    }
}
