//! Notes from the load statistics: which key prefix fills the store, and which client causes the
//! load.

use raftwright_etcd_api::top::{Amount, Report};
use raftwright_protocol::diagnosis::RejectedItem;
use raftwright_protocol::{ProblemKind, Reason, ServerReport};
use raftwright_store::StoreStatus;

use super::evidence::{ClusterAnswers, RECENT_MS, Statement, Subject};
use super::wording::format_size;
use crate::commands::top::{describe_client, describe_prefix, format_share};
use crate::output::text::format_count;

/// Returns `true` if a member's store is full or nearly full, and the keys take up at least as much
/// space as the message log.
pub(super) fn is_full_of_keys(response: &ServerReport) -> bool {
    let stats = &response.status.stats;
    let is_rejected = response.rejected.iter().any(|past| {
        let RejectedItem::Client { rejection, .. } = &past.what else { return false };
        past.last_ms <= RECENT_MS && matches!(rejection.reason, Reason::Full { .. })
    });
    let is_short = [ProblemKind::StateNearlyFull, ProblemKind::HistoryShortened]
        .into_iter()
        .any(|kind| stats.problem(kind).is_some());
    let store = StoreStatus::decode(&stats.usage);
    (is_rejected || is_short)
        && store.is_none_or(|store| store.map.bytes >= store.message_log_bytes)
}

impl ClusterAnswers<'_> {
    /// Reports the largest key prefix, if the store is nearly full.
    pub(super) fn find_largest_prefix(&self, top: &Report) -> Option<Statement> {
        let table = &top.sizes.as_ref()?.prefixes;
        if !self.answers().any(is_full_of_keys) {
            return None;
        }
        let (prefix, size) = *table.rows().first()?;
        let says = format!(
            "{} takes {} of the store: {} in {}, and {} of history; for details, run: raft top",
            describe_prefix(prefix),
            format_share(size.weight(), table.total().weight()),
            format_size(size.bytes),
            format_count(size.keys as usize, "key"),
            format_size(size.history_bytes),
        );
        Some(Statement::note(Subject::Requests, says))
    }
}

/// Reports the client with the most rejected requests.
pub(super) fn find_rejected_client(top: &Report) -> Option<Statement> {
    let rows = top.calls.clients.rows().into_iter();
    let (client, load) =
        rows.filter(|(_, load)| load.rejected > 0).max_by_key(|(_, load)| load.rejected)?;
    let says = format!(
        "client {} sends too many concurrent requests: {} of its {} requests in the last {} s were \
         rejected",
        describe_client(client),
        load.rejected,
        load.calls,
        top.period_ms / 1000,
    );
    Some(Statement::note(Subject::Requests, says))
}

/// Reports the busiest client, if any requests were throttled or rejected.
pub(super) fn find_busiest_client(top: &Report) -> Option<Statement> {
    let clients = &top.calls.clients;
    let total = clients.total();
    if top.calls.delayed + total.rejected == 0 {
        return None;
    }
    let (client, load) = *clients.rows().first()?;
    let says = format!(
        "busy clients are throttled: {} causes {} of the load, with {} and {} in the last {} s; \
         for details, run: raft top",
        describe_client(client),
        format_share(load.weight(), total.weight()),
        format_count(load.calls as usize, "request"),
        format_size(load.bytes()),
        top.period_ms / 1000,
    );
    Some(Statement::note(Subject::Requests, says))
}
