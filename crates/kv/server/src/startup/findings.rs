//! Diagnoses the server once per second, so that its log has the problems that nobody asked about while
//! they lasted.

use std::time::Duration;

use raftwright::{Consistency, Node};
use raftwright_etcd_api::store_problem;
use raftwright_etcd_api::top::Collector;
use raftwright_protocol::MembershipState;
use raftwright_protocol::health::diagnose_alone;
use raftwright_store::Store;
use tokio::time::sleep;

use crate::Config;

const INTERVAL: Duration = Duration::from_secs(1);

/// Passes the findings that `/metrics` would show to the node, which logs their beginning and end.
pub(super) async fn log_changes(config: &Config, node: &Node<Store>, collector: &Collector) {
    let node = node.urgent().with_timeout(INTERVAL);
    let mut of_store = None;
    loop {
        sleep(INTERVAL).await;
        collector.report_dropped_lines();
        node.set_audit_error(config.api.audit_log.as_ref().and_then(|log| log.problem()));

        // Without an answer, the findings stay as they are.
        let Ok(mut status) = node.status().await else { continue };
        let read = |store: &Store| {
            store_problem(store.fences().next().is_some(), store.alarms().next().is_some())
        };
        if let Ok(problem) = node.read_inline_for_any_user(Consistency::Local, read).await {
            of_store = problem;
        }
        status.stats.problems.extend(of_store.clone());
        // A server that is no member explains its state in other lines.
        let is_member = status.membership_state == MembershipState::Member;
        node.follow_findings(if is_member { diagnose_alone(&status) } else { Vec::new() });
    }
}
