//! What `raft status` and `raft why` say about a store that accepts no writes: a standby, or a fenced one.

use raftwright_etcd::date_ms;
use raftwright_protocol::Consistency;
use raftwright_store::StoreStatus;
use raftwright_store::standby::{Phase, Standby};
use serde_json::{Value, json};

use super::report::StatusReport;
use crate::client::ClientConfig;
use crate::commands::standby::{STILL_FENCED, read_standby};
use crate::output::Printer;
use crate::output::text::{format_count, format_seconds};

#[derive(Debug, Default)]
pub(in crate::commands) struct StoreState {
    standby: Option<Standby>,
    is_fenced: bool,
}

impl StoreState {
    /// Takes the state of the most advanced member. Only a standby is asked again.
    pub(in crate::commands) fn of(
        report: &StatusReport,
        config: &ClientConfig,
        output: &Printer,
    ) -> Self {
        let stores = report.rows.iter().filter_map(|row| {
            let status = row.status()?;
            Some((status.applied_index, row, StoreStatus::decode(&status.stats.usage)?))
        });
        let Some((_, row, store)) = stores.max_by_key(|(applied, ..)| *applied) else {
            return Self::default();
        };
        let config = config.with_endpoints(row.address.parse().into_iter().collect());
        let read = || read_standby(&config, output, Consistency::Local).ok().flatten();
        let standby = store.is_standby.then(read).flatten();
        Self {
            standby: standby.filter(|it| it.phase != Phase::Promoted),
            is_fenced: store.is_fenced,
        }
    }

    /// Returns what an operator should look into.
    pub(in crate::commands) fn problem(&self) -> Option<String> {
        let Some(standby) = &self.standby else {
            let text = "the cluster is fenced, and refuses writes; unless a cutover is in progress, \
                        raft standby fence --lift ends that";
            return self.is_fenced.then(|| text.into());
        };
        let of_cutover = match standby.phase {
            Phase::Fencing | Phase::Stopping => Some(
                "the source may be fenced; if raft standby cutover has ended, run it again, or with --abort",
            ),
            _ => standby.may_be_fenced.then_some(STILL_FENCED),
        };
        // A source that is being stopped is meant to be silent.
        let is_stopping = standby.phase == Phase::Stopping && !standby.has_diverged;
        match (standby.diagnose(date_ms()).filter(|_| !is_stopping), of_cutover) {
            (Some(first), Some(second)) => Some(format!("{first}. Also, {second}")),
            (first, second) => first.or(second.map(Into::into)),
        }
    }

    /// Returns the line about a standby.
    pub(in crate::commands) fn describe(&self) -> Option<String> {
        let standby = self.standby.as_ref()?;
        let lag = format_seconds(standby.lag_ms(date_ms()));
        let revision = standby.revision;
        let revisions = format_count(standby.lag_revisions() as usize, "revision");
        Some(match standby.phase {
            Phase::Importing => format!("standby: importing the source, for {lag} so far"),
            Phase::Stopping => format!(
                "standby: has all of the fenced source, up to revision {revision}; waits for it to stop"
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

    /// Returns a standby as a JSON object.
    pub(super) fn object(&self) -> Option<Value> {
        let standby = self.standby.as_ref()?;
        Some(json!({
            "phase": standby.phase.name(),
            "revision": standby.revision,
            "source_revision": standby.source_revision,
            "lag_ms": standby.lag_ms(date_ms()),
            "problem": self.problem(),
        }))
    }
}
