//! State of a node that outlasts a single run of its server: listening sockets, and the queue of
//! events.

use std::net::TcpListener;
use std::pin::pin;
use std::sync::Arc;

use raftwright_core::Time;
use raftwright_log::NodeState;
use raftwright_protocol::MembershipState;
use raftwright_protocol::hello::HelloRefused;
use raftwright_server::notice::{Notice, escaped};
use raftwright_server::server::binding::ConnectionId;
use raftwright_server::server::{LocalClients, Settings};
use tokio::sync::mpsc;

use crate::batch::Caller;
use crate::budget::Budget;
use crate::changes::{Leadership, Membership, Watched};
use crate::event::{NodeRequest, ReactorEvent};
use crate::monitor::Monitor;
use crate::net::handshake_threads::HandshakeThreads;
use crate::notice::{self, Reported};
use crate::observe::Observed;
use crate::runtime::faults::FaultState;
use crate::runtime::node_threads::JobSlot;
#[cfg(feature = "backup")]
use crate::{backup::BackupTarget, workers::backup::BackupState};

/// State of a node that outlives its server, which starts anew when the node becomes a member or is
/// removed.
#[derive(Debug)]
pub(crate) struct NodeContext {
    pub(crate) settings: Settings,
    /// Counters and recent events, for the status.
    pub(crate) observed: Arc<Observed>,
    /// Passes jobs of the state machine from the event loop to its thread.
    pub(crate) jobs: Arc<JobSlot>,
    /// Operations that the embedding program has submitted.
    pub(crate) clients: LocalClients<Caller>,
    pub(crate) handshakes: HandshakeThreads,
    pub(crate) budget: Arc<Budget>,
    /// Source of the streams of `Node::leadership`.
    pub(crate) leadership: Watched<Leadership>,
    /// Source of the streams of `Node::membership`.
    pub(crate) membership: Watched<Membership>,
    /// Events from outside: inbound connections, and requests of the program.
    outside_events: mpsc::UnboundedReceiver<ReactorEvent>,
    pub(crate) outside_sender: mpsc::UnboundedSender<ReactorEvent>,
    /// Events of the current run: from its connections, dials and threads. Events of earlier runs
    /// are dropped.
    incoming: mpsc::UnboundedReceiver<ReactorEvent>,
    /// Sends to `incoming`. Each run replaces both.
    pub(crate) sender: mpsc::UnboundedSender<ReactorEvent>,
    /// Injected faults, and the node's clock.
    pub(crate) faults: FaultState,
    pub(crate) monitor: Option<Arc<dyn Monitor>>,
    /// The continuous backup, if the node has a target for one.
    #[cfg(feature = "backup")]
    pub(crate) backup: Option<Arc<BackupState>>,
    last_connection: u64,
    /// Warnings that were logged already, and are not repeated.
    reported: Reported,
}

impl NodeContext {
    pub(crate) fn new(
        settings: Settings,
        handshakes: HandshakeThreads,
        observed: Arc<Observed>,
        budget: Arc<Budget>,
    ) -> Self {
        let (sender, incoming) = mpsc::unbounded_channel();
        let (outside_sender, outside_events) = mpsc::unbounded_channel();
        let address = settings.address.to_string();
        let clients = LocalClients::new(address, rand::random(), rand::random());
        Self {
            settings,
            clients,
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
            last_connection: 0,
            reported: Reported::default(),
        }
    }

    #[cfg(feature = "backup")]
    pub(crate) fn set_backup(&mut self, target: Option<BackupTarget>) {
        self.backup = target.map(|target| BackupState::new(target, Arc::clone(&self.observed)));
    }

    /// Begins a new run of the server. Events that belong to an earlier run no longer arrive.
    pub(crate) fn begin_run(&mut self, identity: &NodeState) {
        (self.sender, self.incoming) = mpsc::unbounded_channel();
        let now = self.now();
        self.clients.handle_new_server(now);
        self.leadership.set(Leadership::Unknown);
        let state = match identity {
            NodeState::New { .. } => MembershipState::New,
            NodeState::Removed(_, at) => MembershipState::Removed { at: *at },
            // The reactor reports the members.
            NodeState::Member(_) => return,
        };
        self.membership.set(Membership { state, members: Vec::new() });
    }

    /// Waits for `work` while there is no server yet. Inbound connections are closed, and requests
    /// get no answer. Returns `None` if the node is asked to stop.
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

    /// Returns an event for the reactor that has arrived already, if there is one.
    pub(crate) fn next_ready(&mut self) -> Option<ReactorEvent> {
        self.incoming.try_recv().or_else(|_| self.outside_events.try_recv()).ok()
    }

    /// Accepts connections from these listening sockets for as long as the node runs.
    pub(crate) fn accept_from(&self, listeners: Vec<TcpListener>) -> std::io::Result<()> {
        let address = self.settings.address.to_string();
        let budget = Arc::clone(&self.budget);
        self.handshakes.accept_from(listeners, address, budget, self.outside_sender.clone())
    }

    /// Logs a refused connection, unless the same refusal was reported before.
    pub(crate) fn log_refusal(&mut self, refused: &HelloRefused) {
        if self.reported.insert_refusal(refused) {
            self.report_peer_problem(&Notice::for_refused_connection(refused));
        }
    }

    /// Logs a protocol error of another server or client, once for each text.
    pub(crate) fn warn_protocol_error(&mut self, text: String) {
        if self.reported.insert_message(&text) {
            self.report_peer_problem(&Notice::Warning(text));
        }
    }

    /// Logs that one end of a connection has no access to the other; once for each text.
    pub(crate) fn log_denial(&mut self, text: String) {
        if self.reported.insert_denial(&text) {
            self.report_peer_problem(&Notice::Warning(text));
        }
    }

    /// Logs once that a connection was closed because the budget has no permit for it.
    pub(crate) fn log_connection_limit(&mut self) {
        let files = self.budget.files();
        let mebibytes = self.budget.bytes_max() >> 20;
        self.warn_protocol_error(format!(
            "too many connections: this process may have {files} open files and {mebibytes} MiB \
             for clients; let clients share connections, or raise these limits (ulimit -n)"
        ));
    }

    /// Emits a notice about another server or a client, and records it as an event.
    fn report_peer_problem(&self, notice: &Notice) {
        self.observed.record_event("notice", escaped(&notice.to_string()).into_owned(), None);
        notice::emit(notice);
    }

    /// Returns the time since the node started.
    pub(crate) fn now(&self) -> Time {
        self.faults.now()
    }

    /// Returns the number of a new connection. Zero stands for the program itself.
    pub(crate) const fn allocate_connection_id(&mut self) -> ConnectionId {
        self.last_connection += 1;
        ConnectionId(self.last_connection)
    }
}
