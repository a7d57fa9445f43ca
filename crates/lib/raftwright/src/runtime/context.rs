//! The state of a node that persists across runs of its server, such as the handshake threads and
//! the event queues.
//!
//! A node starts a new run of its server whenever the server becomes a member or is removed from
//! the cluster.

use std::net::{IpAddr, TcpListener};
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use raftwright_core::Time;
use raftwright_log::NodeState;
use raftwright_protocol::MembershipState;
use raftwright_protocol::rejected::{HelloReason, HelloRejected};
use raftwright_replica::notice::{Notice, escaped};
use raftwright_replica::server::{ConnectionId, LocalClients, Settings};
use raftwright_replica::state_machine::FeedFile;
use tokio::sync::mpsc;

#[cfg(feature = "backup")]
use crate::backup::continuous::first_start::FirstStartSettings;
use crate::batch::{Caller, STOPPED, deliver};
use crate::budget::Budget;
use crate::changes::{Leadership, Membership, Watched};
use crate::event::{NodeRequest, ReactorEvent};
use crate::log_limit::Topic;
use crate::monitor::Monitor;
use crate::net::handshake_threads::HandshakeThreads;
use crate::notice;
use crate::observe::Observed;
use crate::runtime::faults::FaultState;
use crate::runtime::node_threads::JobSlot;
#[cfg(feature = "backup")]
use crate::workers::backup::NodeBackup;

/// The state of a node that outlives any single run of its server.
#[derive(Debug)]
pub(crate) struct NodeContext {
    pub(crate) settings: Settings,
    /// Counters and recent events, for status reports.
    pub(crate) observed: Arc<Observed>,
    /// Passes state machine jobs from the event loop to the thread that drives it.
    pub(crate) jobs: Arc<JobSlot>,
    /// Operations that the embedding application has submitted.
    pub(crate) clients: LocalClients<Caller>,
    /// Saves and loads the commands that `Node::feed` delivers.
    pub(crate) feed: FeedFile,
    pub(crate) handshakes: HandshakeThreads,
    pub(crate) budget: Arc<Budget>,
    /// Feeds the streams that `Node::leadership` returns.
    pub(crate) leadership: Watched<Leadership>,
    /// Feeds the streams that `Node::membership` returns.
    pub(crate) membership: Watched<Membership>,
    /// Events that do not belong to a particular run: inbound connections and requests from the
    /// application.
    outside_events: mpsc::UnboundedReceiver<ReactorEvent>,
    pub(crate) outside_sender: mpsc::UnboundedSender<ReactorEvent>,
    /// Events from the current run's connections, connection attempts and worker threads.
    incoming: mpsc::UnboundedReceiver<ReactorEvent>,
    /// The sender for `incoming`. Each run gets a new channel, so that late events from earlier
    /// runs are discarded.
    pub(crate) sender: mpsc::UnboundedSender<ReactorEvent>,
    /// The injected faults, and the node's clock, which they can slow down.
    pub(crate) faults: FaultState,
    pub(crate) monitor: Option<Weak<dyn Monitor>>,
    /// The continuous backup, if a backup target is configured.
    #[cfg(feature = "backup")]
    pub(crate) backup: Option<Arc<NodeBackup>>,
    /// Set for a new node with a backup target, until its first run starts `first_start`.
    #[cfg(feature = "backup")]
    pub(crate) first_start_settings: Option<FirstStartSettings>,
    /// The queue of the thread that examines the backup target during the first run of such a node.
    #[cfg(feature = "backup")]
    pub(crate) first_start: Option<std::sync::mpsc::Sender<raftwright_replica::server::BackupJob>>,
    last_connection: u64,
}

/// However the node ends, its callers learn which writes were not sent, and get tokens for the others.
impl Drop for NodeContext {
    fn drop(&mut self) {
        self.clients.handle_stop(self.now(), STOPPED);
        deliver(self.clients.take_results());
        self.outside_events.close();
        while let Ok(event) = self.outside_events.try_recv() {
            if let ReactorEvent::NodeRequest(NodeRequest::Submit(submission)) = event {
                submission.fail_unsent();
            }
        }
    }
}

impl NodeContext {
    pub(crate) fn new(
        settings: Settings,
        handshakes: HandshakeThreads,
        observed: Arc<Observed>,
        budget: Arc<Budget>,
        feed: FeedFile,
    ) -> Self {
        let (sender, incoming) = mpsc::unbounded_channel();
        let (outside_sender, outside_events) = mpsc::unbounded_channel();
        let address = settings.address.to_string();
        let clients = LocalClients::new(address, rand::random(), rand::random());
        Self {
            settings,
            clients,
            feed,
            handshakes,
            budget,
            leadership: Watched::new(),
            membership: Watched::new(),
            observed,
            jobs: Arc::default(),
            outside_events,
            outside_sender,
            incoming,
            sender,
            faults: FaultState::new(),
            monitor: None,
            #[cfg(feature = "backup")]
            backup: None,
            #[cfg(feature = "backup")]
            first_start_settings: None,
            #[cfg(feature = "backup")]
            first_start: None,
            last_connection: 0,
        }
    }

    /// Prepares for a new run of the server. Events from earlier runs are no longer delivered.
    pub(crate) fn begin_run(&mut self, identity: &NodeState) {
        (self.sender, self.incoming) = mpsc::unbounded_channel();
        let now = self.now();
        self.clients.handle_new_server(now);
        self.observed.serves_local_reads.store(false, Ordering::Release);
        self.leadership.set(Leadership::Unknown);
        let state = match identity {
            NodeState::New { .. } => MembershipState::New,
            NodeState::Removed(_, at) => MembershipState::Removed { at: *at },
            // For a member, the reactor publishes the membership.
            NodeState::Member(_) => return,
        };
        self.membership.set(Membership { state, members: Vec::new() });
    }

    /// Waits for `work` while no server is running. Returns `None` if the node is asked to stop
    /// first.
    ///
    /// In the meantime, subscriptions and settings are still handled. Inbound connections are
    /// closed, and all other requests are dropped.
    pub(crate) async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let event = tokio::select! {
                done = &mut work => return Some(done),
                Some(event) = self.next() => event,
            };
            let ReactorEvent::NodeRequest(request) = event else { continue };
            match request {
                NodeRequest::WatchLeadership(watch) => self.leadership.subscribe(watch),
                NodeRequest::WatchMembership(watch) => self.membership.subscribe(watch),
                NodeRequest::SetFaults(faults) => self.faults.set(faults, &self.sender),
                NodeRequest::SetMonitor(monitor) => self.monitor = Some(monitor),
                NodeRequest::Stop => return None,
                _ => {}
            }
        }
    }

    /// Waits for the reactor's next event.
    pub(crate) async fn next(&mut self) -> Option<ReactorEvent> {
        tokio::select! {
            biased;
            incoming = self.incoming.recv() => incoming,
            outside_events = self.outside_events.recv() => outside_events,
        }
    }

    /// Returns the reactor's next event if one is already queued.
    pub(crate) fn next_ready(&mut self) -> Option<ReactorEvent> {
        self.incoming.try_recv().or_else(|_| self.outside_events.try_recv()).ok()
    }

    /// Starts accepting connections on `listeners` until the node stops.
    pub(crate) fn accept_from(&self, listeners: Vec<TcpListener>) -> std::io::Result<()> {
        let address = self.settings.address.to_string();
        let budget = Arc::clone(&self.budget);
        self.handshakes.accept_from(listeners, address, budget, self.outside_sender.clone())
    }

    /// Logs a rejected connection.
    pub(crate) fn log_rejection(&self, rejected: &HelloRejected) {
        // The expected server may have been added again under a new ID. The member that dialed the old
        // ID is then about to receive the new configuration.
        let incarnations = [rejected.rejecter.incarnation, rejected.rejected.incarnation].map(Some);
        if !matches!(&rejected.reason, HelloReason::WrongNode { believed } if incarnations.contains(&believed.incarnation))
        {
            self.report_peer_problem(
                "rejected handshakes",
                &Notice::for_rejected_connection(rejected),
            );
        }
    }

    /// Logs a protocol error caused by another server or a client.
    pub(crate) fn warn_protocol_error(&self, text: String) {
        self.report_peer_problem("protocol errors", &Notice::Warning(text));
    }

    /// Logs that one end of a connection denied access to the other.
    pub(crate) fn log_denial(&self, text: String) {
        self.report_peer_problem("denied connections", &Notice::Warning(text));
    }

    /// Reports that this server has denied access to a connection.
    pub(crate) fn report_denial(&self, from: IpAddr, why: &str) {
        if let Some(monitor) = self.monitor() {
            monitor.record_denial(from, why);
        }
        self.log_denial(format!("refused a connection from {from}: {why}"));
    }

    pub(crate) fn monitor(&self) -> Option<Arc<dyn Monitor>> {
        self.monitor.as_ref()?.upgrade()
    }

    /// Logs that a connection was closed because the connection limit was reached.
    pub(crate) fn log_connection_limit(&self) {
        let limit = self.budget.connection_limit();
        self.warn_protocol_error(format!(
            "too many connections: this process is limited to {limit}; let clients share \
             connections, or raise that limit"
        ));
    }

    /// Logs a notice about another server or a client, and adds it to the recent events.
    fn report_peer_problem(&self, what: &'static str, notice: &Notice) {
        let text = escaped(&notice.to_string()).into_owned();
        if self.observed.log_limit.admit_unless_repeated(Topic { what, lines_max: 20 }, &text) {
            self.observed.record_event("notice", text, None);
            notice::emit(notice);
        }
    }

    /// Returns the time since the node started.
    pub(crate) fn now(&self) -> Time {
        self.faults.now()
    }

    /// Returns a new connection ID. IDs start at 1, because 0 stands for the embedding application.
    pub(crate) const fn allocate_connection_id(&mut self) -> ConnectionId {
        self.last_connection += 1;
        ConnectionId(self.last_connection)
    }
}
