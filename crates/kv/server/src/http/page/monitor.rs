//! Polls the status of every member while at least one console is open. All open consoles share one
//! monitor.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftwright::Admin;
use raftwright::internal::BoundedRequests;
use raftwright_etcd_api::{Etcd, date_ms};
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{Sections, ServerReport, fill};
use tokio::sync::{broadcast, mpsc};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval};

use super::cluster_state::{ClusterState, StateUpdate, TAIL};
use crate::Credentials;
use crate::http::source::HttpSource;

/// Interval at which each member is polled, and at which pages receive updates.
const PERIOD: Duration = Duration::from_millis(200);

/// Interval at which the list of members is requested.
const MEMBERS_PERIOD: Duration = Duration::from_secs(1);

/// Timeout after which a member counts as unresponsive.
const TIMEOUT: Duration = Duration::from_millis(900);

/// Number of periods without an open page after which the requests stop. A page that is reloaded in
/// the meantime still finds its data.
const IDLE_MAX: u32 = 10;

/// Number of updates buffered for a slow reader, before it has to start again with the whole
/// state.
const CHANGES_MAX: usize = 16;

/// Maximum number of updates that wait to be applied to the state.
const UPDATES_MAX: usize = 64;

/// Update with the time at which it was received, because members report the times of events by
/// their own clocks.
type TimedUpdate = (i64, StateUpdate);

/// Monitor that keeps the console's state of the cluster up to date while a page is open.
pub(crate) struct ClusterMonitor {
    /// Address of the server that serves the page, unless the page shows a whole cluster.
    own: Option<String>,
    /// The server that is queried for the member list: the local one, or else any member.
    asked: Admin,
    /// The local server's etcd API, whose user database controls access to the page.
    etcd: Option<Arc<Etcd>>,
    known: Vec<String>,
    credentials: Credentials,
    requests: BoundedRequests,
    shared: Mutex<MonitorState>,
}

struct MonitorState {
    cluster: ClusterState,
    changes: broadcast::Sender<Arc<str>>,
    running: bool,
}

impl ClusterMonitor {
    pub(crate) fn new(source: &HttpSource<'_>, asked: Admin, etcd: Option<Arc<Etcd>>) -> Self {
        let own = source.own.map(|own| own.config.address.to_string());
        let known: Vec<String> = source.known.iter().map(ToString::to_string).collect();
        let credentials = source.credentials.clone();
        let shared = MonitorState {
            cluster: ClusterState::new(own.clone(), &known),
            changes: broadcast::channel(CHANGES_MAX).0,
            running: false,
        };
        Self {
            own,
            asked,
            etcd,
            known,
            credentials,
            requests: BoundedRequests::default(),
            shared: Mutex::new(shared),
        }
    }

    /// Returns the console's current state and a channel for updates. Starts the monitor if it
    /// is not running.
    pub(crate) fn subscribe(self: &Arc<Self>) -> (String, broadcast::Receiver<Arc<str>>) {
        let mut shared = self.lock_state();
        let changes = shared.changes.subscribe();
        if !shared.running {
            shared.running = true;
            shared.cluster = ClusterState::new(self.own.clone(), &self.known);
            tokio::spawn(Arc::clone(self).run());
        }
        (shared.cluster.render_whole_state(date_ms().cast_signed()), changes)
    }

    fn lock_state(&self) -> MutexGuard<'_, MonitorState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn run(self: Arc<Self>) {
        let (updates, mut seen) = mpsc::channel(UPDATES_MAX);
        // Dropping the set aborts all tasks.
        let mut tasks = JoinSet::new();
        let mut pollers = BTreeMap::<String, AbortHandle>::new();
        tasks.spawn(poll_members(self.asked.clone(), updates.clone()));
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut idle = 0;
        loop {
            ticks.tick().await;
            while tasks.try_join_next().is_some() {}
            let mut shared = self.lock_state();
            while let Ok((at, update)) = seen.try_recv() {
                shared.cluster.apply_update(update, at);
            }
            let addresses = shared.cluster.addresses();
            for (_, task) in pollers.extract_if(.., |address, _| !addresses.contains(address)) {
                task.abort();
            }
            for address in addresses {
                pollers.entry(address).or_insert_with_key(|at| {
                    tasks.spawn(Arc::clone(&self).poll_report(at.clone(), updates.clone()))
                });
            }
            let text = shared.cluster.render_changes(date_ms().cast_signed());
            // An error means that no page is open.
            idle = if shared.changes.send(text.into()).is_ok() { 0 } else { idle + 1 };
            if idle > IDLE_MAX {
                shared.running = false;
                return;
            }
        }
    }

    /// Returns a client for the member at this address.
    fn reach(&self, address: &str) -> Option<Admin> {
        if self.own.as_deref() == Some(address) {
            return Some(self.asked.clone());
        }
        // This fails if no thread can be started. The member then has no report.
        self.credentials.probe(address.parse().ok()?, TIMEOUT).ok().as_deref().cloned()
    }

    /// Removes key and user names from another member's report, unless this server's user database
    /// is up to date. Otherwise a revoked user could still see them. The rest of the report is kept,
    /// because operators need it when there is no leader.
    async fn hide_unless_current(&self, address: &str, report: &mut ServerReport) {
        let Some(etcd) = self.etcd.as_ref().filter(|_| self.own.as_deref() != Some(address)) else {
            return;
        };
        // Servers that lost their data may have formed a new cluster without users, while the rest of
        // the old cluster is still running.
        let is_ours = etcd.own_status().await.is_ok_and(|own| own.cluster == report.status.cluster);
        if !is_ours || !etcd.is_serving() || !etcd.has_latest_users().await {
            report.tail.iter_mut().for_each(|entry| entry.text.clear());
            report.past.clear();
            report.events.retain(|event| matches!(&*event.kind, "role" | "vote" | "link"));
        }
    }

    /// Requests a member's report repeatedly, one request at a time.
    async fn poll_report(self: Arc<Self>, address: String, updates: mpsc::Sender<TimedUpdate>) {
        let Some(member) = self.reach(&address) else { return };
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut after = 0;
        let mut uptime = 0;
        loop {
            ticks.tick().await;
            let sections =
                fill!(Sections { events_after: Some(after), tail: TAIL, diagnosis: false });
            let mut answer = self.requests.answer_within(TIMEOUT, || member.report(sections)).await;
            if let Ok(report) = &mut answer {
                let now = report.status.stats.uptime_ms;
                let last = report.events.last().map_or(after, |event| event.number);
                // After a restart its events are numbered from 1 again.
                after = if now < uptime { 0 } else { last };
                uptime = now;
                self.hide_unless_current(&address, report).await;
            }
            let answer = answer.map(Box::new).map_err(NoAnswer::from);
            let update = StateUpdate::Member { address: address.clone(), answer };
            if updates.send((date_ms().cast_signed(), update)).await.is_err() {
                return;
            }
        }
    }
}

/// Requests the list of members repeatedly. Without a leader the request fails, and the old list
/// stays.
async fn poll_members(asked: Admin, updates: mpsc::Sender<TimedUpdate>) {
    let mut ticks = interval(MEMBERS_PERIOD);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // The diagnosis reports a server that does not respond.
        if let Ok(view) = asked.members().await
            && updates.send((date_ms().cast_signed(), StateUpdate::Members(view))).await.is_err()
        {
            return;
        }
    }
}
