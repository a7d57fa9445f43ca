//! The server's one periodic task. It polls the node's status, follows it with the phase and the incidents, and
//! publishes what the node cannot know by itself. Every report, probe and metric then finds all problems in the
//! status.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use raftwright::Leadership;
use raftwright_handlers::client_name::printable;
use raftwright_handlers::watch::release_history;
use raftwright_protocol::health::diagnose_alone;
use raftwright_protocol::{MembershipState, NodeStatus};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Level;

use super::health::{Phase, STATUS_INTERVAL};
use super::{Call, Etcd};
use crate::date_ms;
use crate::observe::incidents::{Incidents, Saved};

/// Starts `work` unless the last one is still running. The loop itself never waits for the state or the disk.
fn start_if_idle<F: Future<Output = ()> + Send + 'static>(
    last: &mut Option<JoinHandle<()>>,
    work: impl FnOnce() -> Option<F>,
) {
    if last.as_ref().is_none_or(JoinHandle::is_finished) {
        *last = work().map(tokio::spawn);
    }
}

impl Etcd {
    /// Runs until the node stops. The incidents are kept in a file in `dir`.
    pub async fn follow_health(self: Arc<Self>, dir: PathBuf) {
        // Without a readable file, the list of incidents starts empty.
        let mut incidents = Incidents::resume(Saved::read(&dir).unwrap_or_default(), date_ms());
        let (started, call) = (Instant::now(), self.own_call());
        let (mut saving, mut chores) = (None, None);
        let mut changes = self.own.leadership();
        let (mut has_leader, mut has_obstacle, mut is_urgent) = (false, false, true);
        loop {
            // Poll more often without a leader, because this server may just have been removed.
            let interval = if has_leader { STATUS_INTERVAL } else { STATUS_INTERVAL / 4 };
            let waits = !std::mem::take(&mut is_urgent);
            let poll = async {
                if waits {
                    sleep(interval).await;
                }
                self.own_status().await
            };
            tokio::select! {
                change = changes.next() => {
                    let Some(leadership) = change else { return };
                    if let Leadership::Leader { term } | Leadership::Follower { term, .. } = leadership {
                        self.term.store(term.0, Ordering::Relaxed);
                        self.set_phase(Phase::Open);
                    }
                    // An obstacle is a reason why this server cannot serve even with a leader. A new
                    // server's obstacle disappears with its first leader. The poll finds any other.
                    (has_leader, has_obstacle, is_urgent) = (leadership != Leadership::Unknown, false, true);
                }
                // Without a status, everything stays as it is.
                status = poll => if let Ok(status) = status {
                    has_obstacle = status.obstacle().is_some();
                    self.note_membership(&status);
                    self.follow_phase(&status);
                    self.publish_health(&mut incidents, started, &status);
                    start_if_idle(&mut chores, || Some(do_chores(Arc::clone(&call))));
                    // A member that is out of service leaves its directory as it is.
                    let may_save = status.membership_state == MembershipState::Member && !status.is_out_of_service();
                    start_if_idle(&mut saving, || {
                        let saved = may_save.then(|| incidents.take_unsaved(date_ms()))??;
                        let (node, dir) = (self.own.clone(), dir.clone());
                        // A disk that fails is a finding of its own, and the next change is saved again.
                        Some(async move { let _saved = node.run_blocking(move || saved.write(&dir)).await; })
                    });
                }
            }

            let is_serving = has_leader && !has_obstacle;
            self.is_serving
                .send_if_modified(|old| std::mem::replace(old, is_serving) != is_serving);
        }
    }

    fn publish_health(&self, incidents: &mut Incidents, started: Instant, status: &NodeStatus) {
        // A server that is no member explains its state in other lines.
        let is_member = status.membership_state == MembershipState::Member;
        let findings = if is_member { diagnose_alone(status) } else { Vec::new() };
        let now = (started.elapsed().as_millis() as u64, date_ms());
        for (level, line) in incidents.update(now, status, findings) {
            let line = printable(line.as_bytes());
            if level == Level::WARN {
                tracing::warn!(target: "raft", "{line}");
            } else {
                tracing::info!(target: "raft", "{line}");
            }
        }
        self.node.publish_health(self.observers.problems(), incidents.list());
    }
}

/// Updates the gauges that the console reads, releases old history, and extends the tokens in use.
async fn do_chores(call: Arc<Call>) {
    let etcd = call.etcd();
    if let Some(counts) = etcd.counts().await {
        etcd.node.set_gauge("keys", counts.keys);
        etcd.node.set_gauge("leases", counts.leases as u64);
        etcd.node.set_gauge("watchers", counts.watchers as u64);
    }
    release_history(&*call).await;
    etcd.maintain_tokens();
}
