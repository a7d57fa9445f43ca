//! A server that does not run as a member. It serves only status requests and the request to create a
//! cluster, collects what other servers say, and does what [`decide`] makes of that.
//!
//! There are three ways to become a member:
//!
//! - The server bootstraps a cluster, alone or with the other initial members (`bootstrap.rs`).
//! - The leader of an existing cluster adds it, and sends its new identity in an [`Admit`] frame.
//! - It is a member with corrupt files, and the leader [adds it again under a new
//!   ID](crate::storage::repair).
//!
//! A server with a backup target creates a cluster only as `backup_gate.rs` allows.
//!
//! In each case, the server persists its member identity and finishes with [`End::Member`]. The
//! runtime then replaces it with a [`Member`](super::Member).

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{NodeId, Time};
use raftwright_log::{Lineage, MemberIdentity, NodeState};
use raftwright_protocol::bootstrap::{Formed, InitialMember};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::format::FORMAT_OLDEST;
use raftwright_protocol::hello::{
    self, ExpectedIdentity, HandshakeState, Hello, HelloReason, HelloRejected, PeerIdentity,
    Protocols, Role,
};
use raftwright_protocol::member_data::MEMBER_CLUSTER_TOKEN;
use raftwright_protocol::wire::{Admit, Frame};
use raftwright_protocol::{
    Address, AddressClaim, Answer, InitObstacle, KnownMember, MemberProblem, MembershipState,
    NodeStatus, Reason, Rejection, Reply, Request, Sections, ServerReport, ServerRole, UserId,
    fill,
};

use super::action::{Action, DialId, DialResult, WriteStatus};
use super::backup_gate::{BackupGate, BackupJob, BackupResult};
use super::claims::Claims;
use super::dials::{DialOutcome, Dials, Redial};
use super::startup::{Answers, Decision, Wait, decide};
use super::{Dismissal, End, REPLY_BYTES_MAX, Settings, limit_request_of_peer, name_predecessors};
use crate::notice::{Notice, Remedy};
use crate::replica::{Origin, known_members};
use crate::server::ConnectionId;
use crate::server::bootstrap::{Bootstrap, Obstacle, Output};
use crate::storage::repair::Corruption;

/// Interval in milliseconds at which the server checks what it is waiting for, and logs any change.
/// The first check comes one interval after startup.
const REPORT_DELAY: u64 = 500;

/// A server that is not yet a member of a cluster, was removed or dismissed, or is waiting for a
/// repair.
#[derive(Debug)]
pub struct Joining {
    settings: Settings,
    own: PeerIdentity,
    membership_state: MembershipState,
    /// The state of the data directory.
    directory: NodeState,
    answers: Answers,
    /// Why the member in the directory does not run, if it was dismissed.
    dismissal: Option<MemberProblem>,
    bootstrap: Option<Bootstrap>,
    /// `None` unless the server is new and has a backup target.
    gate: Option<BackupGate>,
    pub(super) corruption: Option<Corruption>,
    connections: BTreeMap<ConnectionId, OpenConnection>,
    /// Dials to the other initial members. They are keyed by position in the list, because they
    /// have no node IDs yet.
    dials: Dials,
    /// The cluster ID of each dialed server that is already a member, keyed by position in the
    /// list. An entry is kept while that server is unreachable, or another cluster could add this one.
    clusters: BTreeMap<u64, u128>,
    /// The positions in the list of the servers that could not be reached at the last attempt.
    unreachable: BTreeSet<u64>,
    /// Whether a running member has another [cluster token](MEMBER_CLUSTER_TOKEN) than this server.
    has_met_other_token: bool,
    /// The time before which the server does not exit, because it may be about to be admitted.
    patient_until: Time,
    pub(super) claims: Claims,
    /// The time by which any running cluster with a member at this address will have dialed this
    /// server.
    claims_due: Time,
    /// A request to create a cluster, which is deferred until `claims_due`.
    pending_init: Option<Origin>,
    pub(super) actions: Vec<Action>,
    /// Time of the next check of what this server is waiting for.
    report_at: Time,
    /// The result of the last such check, so that only changes are logged.
    reported: Option<Notice>,
    end: Option<End>,
}

/// An inbound connection, or an outbound connection to another initial member.
#[derive(Debug)]
struct OpenConnection {
    party: RemoteRole,
    since: Time,
    /// Bytes that have not been written to the socket yet.
    waiting: usize,
    /// `true` if reading is paused until the remote end has read its replies (backpressure).
    paused: bool,
}

/// The role of the remote end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemoteRole {
    /// Unknown: no hello has arrived yet.
    UnknownPeer(Credential),
    Client(UserId),
    /// An initial member. Holds its position in the list if this server dialed it.
    InitialMember(Option<u64>),
    /// A member that asks for this server's identity, or admits this server to its cluster.
    Admission,
    /// The connection will be closed once the response to its hello is sent.
    Closing,
}

impl Joining {
    /// Creates a server whose data directory has no member that may run.
    #[must_use]
    pub fn new(settings: Settings, state: &NodeState, seed: u64, now: Time) -> Self {
        Self::create(settings, state, None, seed, now)
    }

    /// Creates a server with a new data directory and a backup target. The runtime must execute the
    /// jobs from [`Self::take_backup_job`].
    #[must_use]
    pub fn with_backup(settings: Settings, incarnation: u128, seed: u64, now: Time) -> Self {
        Self::create(settings, &NodeState::New { incarnation }, Some(BackupGate::new()), seed, now)
    }

    fn create(
        settings: Settings,
        state: &NodeState,
        gate: Option<BackupGate>,
        seed: u64,
        now: Time,
    ) -> Self {
        let own = PeerIdentity {
            cluster: state.cluster(),
            former_id: match state {
                NodeState::New { .. } => None,
                NodeState::Member(me) | NodeState::Removed(me, _) => Some(me.id),
            },
            incarnation: state.incarnation(),
            lineage: match state {
                NodeState::Member(me) => me.lineage.clone(),
                NodeState::New { .. } | NodeState::Removed(..) => Lineage::default(),
            },
            address: settings.address.to_string(),
            state_machine: settings.state_machine.into(),
            ..PeerIdentity::default()
        };
        let (membership_state, bootstrap) = match state {
            NodeState::Removed(_, at) => (MembershipState::Removed { at: *at }, None),
            NodeState::Member(_) => (MembershipState::New, None),
            NodeState::New { .. } => {
                let initial_member =
                    InitialMember { address: own.address.clone(), incarnation: own.incarnation };
                let name = |it: &Address| {
                    if it.is_same_address(&settings.address) {
                        own.address.clone()
                    } else {
                        it.to_string()
                    }
                };
                let list: Vec<String> = settings.cluster.iter().map(name).collect();
                (MembershipState::New, Some(Bootstrap::new(initial_member, &list)))
            }
        };
        let formats = Protocols { min: FORMAT_OLDEST, max: settings.newest_format };
        let timeout = settings.election_timeout;
        let dials = Dials::new(own.clone(), formats, timeout, seed).with_key(settings.key);
        let mut joining = Self {
            directory: state.clone(),
            answers: Answers::default(),
            dismissal: None,
            unreachable: BTreeSet::new(),
            has_met_other_token: false,
            patient_until: now + settings.listening_time(),
            claims: Claims::new(own.clone(), timeout),
            claims_due: now + settings.listening_time(),
            pending_init: None,
            settings,
            own,
            membership_state,
            bootstrap,
            gate,
            corruption: None,
            connections: BTreeMap::new(),
            dials,
            clusters: BTreeMap::new(),
            actions: Vec::new(),
            report_at: now + REPORT_DELAY,
            reported: None,
            end: None,
        };
        joining.dial_others(now);
        joining.follow_decision();
        joining
    }

    /// Creates the server for a member with corrupt files, which waits for a leader to repair it.
    #[must_use]
    pub fn corrupt(settings: Settings, corruption: Corruption, seed: u64, now: Time) -> Self {
        let mut joining = Self::new(settings, &NodeState::Member(corruption.me.clone()), seed, now);
        joining.actions.push(Action::Log(Notice::Corrupt(corruption.what.clone())));
        joining.corruption = Some(corruption);
        joining
    }

    /// Creates the server for the member `me`, which was dismissed. It only says why it does not serve,
    /// except that a removed member can be added again.
    #[must_use]
    pub fn dismissed(settings: Settings, me: MemberIdentity, why: Dismissal, now: Time) -> Self {
        if let Dismissal::Removed { at } = why {
            return Self::new(settings, &NodeState::Removed(me, at), 0, now);
        }
        let mut joining = Self::new(settings, &NodeState::Member(me), 0, now);
        joining.dismissal = why.problem();
        let notice = joining.dismissal.iter().map(|it| Notice::Warning(it.details.clone()));
        joining.actions.extend(notice.map(Action::Log));
        joining
    }

    /// Connects to the other initial members.
    fn dial_others(&mut self, now: Time) {
        let Some(bootstrap) = &self.bootstrap else { return };
        for (position, address) in bootstrap.addresses_to_dial().enumerate() {
            let to = ExpectedIdentity { address: address.to_owned(), ..Default::default() };
            let position = position as u64;
            self.dials.keep_connected(now, position, Role::InitialMember, to, &mut self.actions);
        }
    }

    /// Handles a new inbound connection.
    pub fn handle_inbound_connection(&mut self, now: Time, id: ConnectionId, proof: Credential) {
        self.add_connection(now, id, RemoteRole::UnknownPeer(proof));
    }

    fn add_connection(&mut self, since: Time, id: ConnectionId, party: RemoteRole) {
        self.connections.insert(id, OpenConnection { party, since, waiting: 0, paused: false });
    }

    /// Handles the result of an attempt to connect to another server.
    pub fn handle_dial_result(&mut self, now: Time, dial: DialId, result: DialResult) {
        let outcome = self.dials.handle_dial_result(now, dial, result, &mut self.actions);
        self.handle_dial_outcome(now, outcome);
    }

    /// Handles the result of a dial and its handshake.
    fn handle_dial_outcome(&mut self, now: Time, outcome: Option<DialOutcome>) {
        match outcome {
            Some(DialOutcome::Welcomed { number, connection, welcome, .. }) => {
                self.add_connection(now, connection, RemoteRole::InitialMember(Some(number)));
                self.unreachable.remove(&number);
                match welcome.from.cluster {
                    Some(cluster) => self.clusters.insert(number, cluster),
                    None => self.clusters.remove(&number),
                };
                self.handle_member_connection(connection, &welcome.from);
            }
            // Failed dials are retried automatically.
            Some(DialOutcome::Rejected { number, rejected }) => {
                self.unreachable.insert(number);
                self.actions.push(Action::LogRejection(rejected));
            }
            Some(DialOutcome::Failed { number, .. }) => {
                self.unreachable.insert(number);
            }
            _ => {}
        }
    }

    /// Handles frames from a connection.
    pub fn handle_frames(&mut self, now: Time, id: ConnectionId, frames: Vec<Frame>) {
        for frame in frames {
            match self.connections.get(&id).map(|connection| connection.party) {
                Some(party) => self.handle_frame(now, id, party, frame),
                None => {
                    let outcome = self.dials.handle_frame(now, id, frame, &mut self.actions);
                    self.handle_dial_outcome(now, outcome);
                }
            }
        }
        match self.connections.get_mut(&id) {
            Some(connection) if connection.party == RemoteRole::Closing => self.close(now, id),
            Some(connection) => {
                connection.paused = true;
                self.resume_if_read(id);
            }
            None if self.dials.is_in_handshake(id) => self.actions.push(Action::Resume(id)),
            None => {}
        }
    }

    /// Handles one frame from a client or another server.
    fn handle_frame(&mut self, now: Time, id: ConnectionId, party: RemoteRole, frame: Frame) {
        match (party, frame) {
            (RemoteRole::UnknownPeer(credential), Frame::Hello(hello)) => {
                self.handle_hello(now, id, credential, &hello);
            }
            (RemoteRole::Client(user), Frame::Request { id: request, request: body }) => {
                let origin = Origin { connection: id.0, request, user, ..Origin::default() };
                match limit_request_of_peer(origin, body) {
                    Ok((origin, body)) => self.handle_request(origin, &body),
                    Err(reply) => self.send(Action::reply(origin, *reply)),
                }
            }
            (RemoteRole::InitialMember(_), Frame::Bootstrap(report)) => {
                self.update_bootstrap(|bootstrap, out| bootstrap.handle_report(id, report, out));
            }
            (RemoteRole::Admission, Frame::Admit(admit)) => self.handle_admission(admit),
            (_, Frame::Ping { nonce }) => self.push(id, &Frame::Pong { nonce, date_ms: 0 }),
            _ => self.close(now, id),
        }
    }

    /// Accepts or rejects the hello on an inbound connection.
    fn handle_hello(&mut self, now: Time, id: ConnectionId, credential: Credential, hello: &Hello) {
        if hello.role != Role::Client
            && let Some(dismissal) = &self.dismissal
        {
            let reason = HelloReason::Denied(dismissal.details.clone());
            // A former ID would ask the leader for a repair.
            let rejecter = PeerIdentity { former_id: None, ..self.own.clone() };
            let rejected = HelloRejected { reason, rejecter, rejected: hello.from.clone() };
            self.push(id, &Frame::Rejected(Box::new(rejected)));
            return self.close(now, id);
        }
        let known = HandshakeState {
            own: &self.own,
            membership_state: self.membership_state,
            membership: None,
            committed: None,
            peers: &BTreeMap::new(),
            keyring: &self.dials.keyring,
            starts: &[],
            formats: self.dials.formats,
        };
        let (party, frame) = match hello::check_hello(&known, credential, hello) {
            Ok(welcome) => {
                let party = match hello.role {
                    Role::Client => RemoteRole::Client(credential.user),
                    Role::InitialMember => RemoteRole::InitialMember(None),
                    Role::Admission => RemoteRole::Admission,
                    Role::Peer | Role::Snapshot => RemoteRole::Closing,
                };
                (party, Frame::Welcome(welcome))
            }
            Err(rejected) => {
                self.claims.note_hello(now, credential, hello);
                if let Some(corruption) = &mut self.corruption {
                    corruption.has_peers |=
                        hello.role == Role::Peer && hello.from.cluster == self.own.cluster;
                }
                (RemoteRole::Closing, Frame::Rejected(rejected))
            }
        };
        self.push(id, &frame);
        self.actions.push(Action::AllowLargeFrames(id));
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.party = party;
        }
        if party == RemoteRole::InitialMember(None) {
            self.handle_member_connection(id, &hello.from);
        }
    }

    fn decision(&self) -> Decision {
        decide(&self.directory, &self.settings, &self.answers)
    }

    /// Handles a connection to another initial member, or to a member of an existing cluster.
    fn handle_member_connection(&mut self, id: ConnectionId, party: &PeerIdentity) {
        let own_token = self.settings.member_data.get(MEMBER_CLUSTER_TOKEN);
        self.has_met_other_token |=
            party.cluster.is_some() && party.data.get(MEMBER_CLUSTER_TOKEN) != own_token;
        let initial_member =
            InitialMember { address: party.address.clone(), incarnation: party.incarnation };
        self.update_bootstrap(|bootstrap, out| {
            bootstrap.handle_connection(id, initial_member, out)
        });
    }

    fn push(&mut self, id: ConnectionId, frame: &Frame) {
        self.send(Action::push(id, frame));
    }

    /// Queues an action. If the action sends a frame, the frame counts toward the connection's
    /// unsent bytes.
    fn send(&mut self, action: Action) {
        if let Action::Push { to, frame, .. } = &action
            && let Some(connection) = self.connections.get_mut(to)
        {
            connection.waiting += frame.byte_count();
        }
        self.actions.push(action);
    }

    /// Handles a client request. Only status requests and [`Request::Init`] are served, because
    /// this server is not a member.
    pub fn handle_request(&mut self, origin: Origin, request: &Request) {
        let reason = match (request, self.membership_state) {
            (Request::Init, _) => return self.handle_init(origin),
            // A member that does not run has no user table to check permissions against, so only
            // root may see its status.
            (Request::Report(_), _)
                if matches!(self.directory, NodeState::Member(_)) && !origin.user.is_root() =>
            {
                Reason::NotReady
            }
            (Request::Report(sections), _) => {
                // A removed server still has client data, but cannot tell who is an administrator.
                // So the sections that expose client data are omitted.
                let sections = fill!(Sections { top_seconds: 0, ..*sections });
                let answer = Answer::Report(Box::new(ServerReport::of(self.status(), sections)));
                let reply = Box::new(Reply { answer, forwarded_to: None });
                return self.actions.push(Action::Report { origin, reply });
            }
            (_, MembershipState::Removed { at }) => Reason::Removed { at },
            _ => Reason::NotReady,
        };
        self.answer(origin, Rejection::not_applied(reason).into());
    }

    /// Sends the response to a request.
    fn answer(&mut self, origin: Origin, answer: Answer) {
        self.send(Action::reply(origin, Reply { answer, forwarded_to: None }));
    }

    fn status(&self) -> NodeStatus {
        let mut status = fill!(NodeStatus {
            address: self.own.address.clone(),
            cluster: self.own.cluster,
            membership_state: self.membership_state,
            role: match self.membership_state {
                MembershipState::Removed { .. } => ServerRole::Removed,
                _ => ServerRole::Waiting,
            },
            version: env!("CARGO_PKG_VERSION").into(),
            members: self.initial_members(),
            newest_format: self.settings.newest_format,
            awaits_init: self.awaits_init(),
            awaits_backup: self.describe_backup_wait(),
            dismissal: self.dismissal.clone().map(Box::new),
            claims: self.claims.iter().cloned().collect()
        });
        if let NodeState::Member(me) = &self.directory {
            // The server reports itself as the member that its peers still know.
            status.id = Some(me.id);
            status.predecessors = name_predecessors(me);
            status.membership_state = MembershipState::Member;
        }
        if let Some(corruption) = &self.corruption {
            status.members = known_members(&corruption.membership);
            status.corruption = Some(corruption.what.clone());
        }
        status
    }

    /// Returns the configured initial members, or an empty list if this server is not taking part
    /// in their bootstrap.
    fn initial_members(&self) -> Vec<KnownMember> {
        if self.decision() != Decision::Bootstrap {
            return Vec::new();
        }
        let known = |address: &Address| {
            fill!(KnownMember {
                address: address.to_string(),
                voter: true,
                data: if address.is_same_address(&self.settings.address) {
                    self.settings.member_data.clone()
                } else {
                    BTreeMap::new()
                }
            })
        };
        self.settings.cluster.iter().map(known).collect()
    }

    /// Handles a closed connection.
    pub fn handle_closed_connection(&mut self, now: Time, id: ConnectionId) {
        if self.dials.is_in_handshake(id) {
            let outcome = self.dials.handle_closed_connection(now, id, &mut self.actions);
            return self.handle_dial_outcome(now, outcome);
        }
        self.close(now, id);
    }

    /// Closes a connection and discards the state that depends on it. An outbound connection to an
    /// initial member is redialed.
    fn close(&mut self, now: Time, id: ConnectionId) {
        let Some(OpenConnection { party, .. }) = self.connections.remove(&id) else { return };
        self.actions.push(Action::Close(id));
        self.pending_init.take_if(|origin| origin.connection == id.0);
        // A member that has invited this server closes the connection without a report.
        if let RemoteRole::InitialMember(Some(number)) = party
            && self.clusters.contains_key(&number)
            && !self.bootstrap.as_ref().is_some_and(|it| it.has_report(id))
        {
            self.patient_until = now + self.settings.listening_time();
        }
        if let RemoteRole::InitialMember(_) = party {
            self.update_bootstrap(|bootstrap, out| bootstrap.handle_closed_connection(id, out));
        }
        if let RemoteRole::InitialMember(Some(number)) = party {
            self.dials.handle_lost_connection(now, number, Redial::AfterBackoff, &mut self.actions);
        }
    }

    /// Handles a connection's write status, and resumes reading once the remote end has read enough
    /// of its replies.
    pub fn handle_write_status(&mut self, id: ConnectionId, flushed: WriteStatus) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.waiting = flushed.waiting;
        self.resume_if_read(id);
    }

    /// Resumes reading from a paused connection if its unsent replies are below the limit.
    fn resume_if_read(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.paused && connection.waiting < REPLY_BYTES_MAX {
            connection.paused = false;
            self.actions.push(Action::Resume(id));
        }
    }

    /// Passes an event to the bootstrap and executes the resulting outputs.
    fn update_bootstrap(&mut self, act: impl FnOnce(&mut Bootstrap, &mut Vec<Output>)) {
        let mut outputs = Vec::new();
        if let Some(bootstrap) = &mut self.bootstrap {
            act(bootstrap, &mut outputs);
        }
        for output in outputs {
            match output {
                Output::Formed(formed) => self.join_formed_cluster(formed),
                Output::Send(id, report) => self.push(id, &Frame::Bootstrap(report)),
                // `report_waiting` logs these two obstacles, once for the whole cluster instead of
                // once per peer.
                Output::Obstacle(Obstacle::NotMember { .. } | Obstacle::Replaced { .. }) => {}
                Output::Obstacle(other) => self.actions.push(Action::Log(other.operator_notice())),
            }
        }
    }

    /// Makes this server a member of the cluster that the initial members have formed.
    fn join_formed_cluster(&mut self, formed: Formed) {
        let Formed { cluster, initial_members } = formed;
        let own = (&self.own.address, self.own.incarnation);
        let position = initial_members.iter().position(|f| (&f.address, f.incarnation) == own);
        let Some(position) = position else { return };
        let id = NodeId(position as u64 + 1);
        self.become_member(cluster, id, initial_members, Lineage::default());
        if let Some(origin) = self.pending_init.take() {
            self.answer(origin, Answer::Initialized { cluster });
        }
    }

    /// Returns the next job for the backup target, if one is due. At most one job runs at a time.
    pub fn take_backup_job(&mut self, now: Time) -> Option<BackupJob> {
        if self.end.is_some() || !self.could_create_cluster() {
            return None;
        }
        let restore_token = self.bootstrap.as_ref()?.list_fingerprint();
        self.gate.as_mut()?.start_job(now).then_some(BackupJob { restore_token })
    }

    /// Handles the progress or the result of a [`BackupJob`].
    pub fn handle_backup_result(&mut self, now: Time, result: BackupResult) {
        if let Some(gate) = &mut self.gate {
            gate.handle_result(now, result);
        }
    }

    /// Returns `true` if only the backup target can keep this server from creating a cluster. In all
    /// other cases the target is not accessed, so a server can join a cluster while it is down.
    fn could_create_cluster(&self) -> bool {
        match self.decision() {
            Decision::Wait(Wait::Listening | Wait::Init) => true,
            Decision::Bootstrap => {
                self.settings.is_alone()
                    || self.bootstrap.as_ref().is_some_and(Bootstrap::are_all_new)
            }
            _ => false,
        }
    }

    /// Brings [`Self::answers`] up to date.
    fn collect_answers(&mut self, now: Time) {
        self.claims.expire(now);
        let answers = &mut self.answers;
        answers.dialed_by = self.claims.iter().next().map(|claim| claim.by.clone());
        answers.has_listened = self.claims_due <= now;
        answers.is_init_requested = self.pending_init.is_some();
        answers.is_peer_bootstrapping =
            self.bootstrap.as_ref().is_some_and(Bootstrap::is_peer_bootstrapping);
    }

    /// Does what [`decide`] says.
    fn follow_decision(&mut self) {
        if !self.could_create_cluster()
            && let Some(gate) = &mut self.gate
        {
            gate.forget_result();
        }
        let decision = self.decision();
        let takes_part = decision == Decision::Bootstrap;
        let awaits_backup = self.gate.as_ref().is_some_and(|gate| !gate.allows_empty_start());
        self.update_bootstrap(|bootstrap, out| bootstrap.set_part(takes_part, awaits_backup, out));

        match decision {
            Decision::Wait(Wait::DialedBy(by)) => {
                self.reject_waiting_init(Reason::CannotInit(InitObstacle::Claimed { by }));
            }
            Decision::Bootstrap => {
                if let Some(why) = self.describe_backup_wait() {
                    self.reject_waiting_init(Reason::Invalid(why));
                }
            }
            _ => {}
        }
    }

    /// Returns why this new server cannot become a member, if etcd would exit in its place.
    fn describe_exclusion(&self) -> Option<String> {
        let bootstrap = self.bootstrap.as_ref()?;
        // An operator replaces a cluster in place, one server after another.
        if self.has_met_other_token && self.decision() == Decision::Bootstrap {
            return None;
        }
        if let Some(why) = bootstrap.describe_exclusion() {
            return Some(why);
        }
        let others: Vec<&str> = bootstrap.addresses_to_dial().collect();
        if self.decision() != Decision::Wait(Wait::Addition)
            || self.unreachable.len() < others.len()
        {
            return None;
        }
        let why = match &others[..] {
            [] => "the list of members has no other server".into(),
            _ => format!("no member answers at {}", others.join(", ")),
        };
        Some(format!("cannot fetch cluster info from peer urls: {why}"))
    }

    /// Describes what this server is waiting for, if that has to do with a backup.
    fn describe_backup_wait(&self) -> Option<String> {
        if let Some(wait) = self.gate.as_ref().and_then(BackupGate::describe_wait) {
            return Some(wait);
        }
        let peer = self.bootstrap.as_ref()?.peer_awaiting_backup()?;
        Some(format!("ready to start empty, but {peer} is still waiting for its backup target"))
    }

    /// Returns `true` if this server can be added to `cluster`.
    ///
    /// A former member can only return to its own cluster. A new server can join any cluster,
    /// unless it has found members at the addresses in [`Settings::cluster`] and none of them
    /// belongs to `cluster`.
    #[must_use]
    pub fn may_join(&self, cluster: u128) -> bool {
        if let Some(own) = self.own.cluster {
            return own == cluster;
        }
        self.clusters.is_empty() || self.clusters.values().any(|own| *own == cluster)
    }

    /// Handles a leader's message that this server is now a member. The message is ignored if it
    /// comes from the wrong cluster, is meant for another data directory, reuses an ID, or predates
    /// this server's removal.
    fn handle_admission(&mut self, admit: Admit) {
        if !self.may_join(admit.cluster) {
            return self.actions.push(Action::WarnProtocolError(format!(
                "refusing to join cluster {:032x}: this server or its configured peers belong to \
                 a different cluster",
                admit.cluster
            )));
        }
        let is_stale =
            matches!(self.membership_state, MembershipState::Removed { at } if admit.at < at);
        // An earlier ID must not be reused, because a repair may have discarded the votes that were
        // cast under that ID.
        let is_new_id = self.own.former_id < Some(admit.id);
        if admit.incarnation == self.own.incarnation && is_new_id && !is_stale {
            self.reject_waiting_init(Reason::CannotInit(InitObstacle::Joining));
            self.become_member(admit.cluster, admit.id, admit.initial_members, admit.lineage);
        }
    }

    /// Persists this server's member identity and finishes the run with [`End::Member`].
    ///
    /// The identity stores the address that this server was started with, because the operator may
    /// have added the server under a different name.
    fn become_member(
        &mut self,
        cluster: u128,
        id: NodeId,
        initial_members: Vec<InitialMember>,
        lineage: Lineage,
    ) {
        let me = MemberIdentity {
            incarnation: self.own.incarnation,
            cluster,
            id,
            address: self.own.address.clone(),
            initial_members,
            lineage,
        };
        match self.corruption.take() {
            Some(Corruption { me: old, .. }) => {
                let what = format!(
                    "the leader is repairing this member under the new ID {id}; the corrupt files \
                     of {0} are kept in damaged-{0}; check the disk",
                    old.id
                );
                self.actions.extend([Action::BeginAgainAs(me), Action::Log(Notice::Warning(what))]);
            }
            None => self.actions.push(Action::Store(NodeState::Member(me))),
        }
        // If the server was already asked to stop, it still stops, and runs as a member after its
        // next startup.
        if self.end != Some(End::Stopped) {
            self.end = Some(End::Member);
        }
    }

    /// Stops this server immediately.
    pub fn stop(&mut self) {
        self.end = Some(End::Stopped);
    }

    /// Performs all work that is due at `now`, such as redialing and creating a cluster.
    pub fn step(&mut self, now: Time) {
        for outcome in self.dials.handle_timeouts(now, &mut self.actions) {
            self.handle_dial_outcome(now, Some(outcome));
        }
        self.collect_answers(now);
        // A repair needs peers. If none is known and none has dialed by now, waiting is pointless.
        if let Some(corruption) = &self.corruption
            && !corruption.has_peers
            && self.answers.has_listened
        {
            self.end.get_or_insert_with(|| End::Corrupt(corruption.what.clone()));
        }
        if self.end.is_none() {
            self.follow_decision();
        }
        if self.end.is_none() && self.settings.exits_if_left_out && self.patient_until <= now {
            self.end = self.describe_exclusion().map(End::LeftOut);
        }
        if self.report_at <= now && self.end != Some(End::Member) {
            self.report_waiting();
        }
        if self.report_at <= now {
            self.report_at = now + REPORT_DELAY;
            self.close_temporary_connections(now);
        }
    }

    /// Returns the time at which [`Self::step`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.dials.next_deadline().into_iter().chain([self.report_at]).min()
    }

    /// Returns the reason why this run finished. Returns `None` while the run continues, or while
    /// it has actions that were not taken yet.
    pub fn take_end(&mut self) -> Option<End> {
        if !self.actions.is_empty() {
            return None;
        }
        self.end.take()
    }

    /// Logs what this server is waiting for, if that has changed since the last check.
    fn report_waiting(&mut self) {
        let notice = match (&self.bootstrap, &self.directory) {
            // The list contains no other server, so the notice depends on the address claims.
            (Some(bootstrap), _) if bootstrap.addresses_to_dial().next().is_none() => {
                self.lone_waiting_notice(bootstrap)
            }
            (Some(bootstrap), _) => bootstrap.waiting_notice(),
            (None, NodeState::Removed(me, at)) => {
                let other = me.initial_members.iter().find(|it| it.address != self.own.address);
                let contact = other.map_or("ADDRESS", |it| it.address.as_str());
                let text = format!("removed from its cluster at index {at}; it can be added again");
                Some(Notice::ChangeNeeded { text, remedy: Remedy::add(&self.own.address, contact) })
            }
            (None, _) => None,
        };
        let notice = self.describe_backup_wait().map(Notice::Warning).or(notice);
        if notice != self.reported {
            self.reported.clone_from(&notice);
            if let Some(notice) = notice {
                self.actions.push(Action::Log(notice));
            }
        }
    }

    /// Returns the notice that says what a new server is waiting for, if its list contains no other
    /// server.
    fn lone_waiting_notice(&self, bootstrap: &Bootstrap) -> Option<Notice> {
        match self.decision() {
            _ if self.settings.needs_init() => {}
            Decision::Wait(Wait::Listening) => {
                let text = "listening for former peers before creating a new cluster";
                return Some(Notice::Fact(text.into()));
            }
            Decision::Wait(Wait::DialedBy(by)) => {
                return Some(Notice::Warning(format!(
                    "this server will not create a cluster, because {by} belongs to another \
                     cluster that has a member at this address; check that the data volume is \
                     mounted; if the data is lost, replace the member in that cluster; if that \
                     cluster is obsolete, stop its members"
                )));
            }
            _ => {}
        }

        let address = self.own.address.clone();
        // Prefer a claim that identifies a member, because the notice can then suggest a fix.
        match self.claims.iter().min_by_key(|claim| claim.member.is_none()) {
            Some(AddressClaim { member: Some(id), by, .. }) => Some(Notice::ChangeNeeded {
                text: format!(
                    "waiting to be replaced: {by} expects member {id} at this address, but this \
                     server does not have the data of {id}"
                ),
                remedy: Remedy::replace(&id.to_string(), &address, by),
            }),
            Some(AddressClaim { by, .. }) => Some(Notice::LacksSecret { by: by.clone() }),
            None if self.awaits_init() => Some(Notice::AwaitsInit { address }),
            // Until the wait for claims is over, it is unknown whether this server must be added or
            // must replace a member.
            None if !self.answers.has_listened => None,
            None => bootstrap.waiting_notice(),
        }
    }

    /// Closes inbound connections that have sent no hello in time, or that the remote end left open
    /// after a one-time exchange.
    fn close_temporary_connections(&mut self, now: Time) {
        let time_limit = self.settings.idle_connection_timeout();
        let is_late = |connection: &OpenConnection| match connection.party {
            RemoteRole::UnknownPeer(_) | RemoteRole::Admission | RemoteRole::Closing => {
                now - connection.since >= time_limit
            }
            RemoteRole::Client(_) | RemoteRole::InitialMember(_) => false,
        };
        let late = self.connections.iter().filter(|(_, open)| is_late(open)).map(|(id, _)| *id);
        for id in late.collect::<Vec<_>>() {
            self.close(now, id);
        }
    }

    /// Returns `true` if this server has no cluster and would create one on [`Request::Init`].
    fn awaits_init(&self) -> bool {
        self.own.cluster.is_none() && self.settings.needs_init() && self.end.is_none()
    }

    /// Handles a request to create a cluster. The request is either rejected immediately or
    /// deferred to [`Self::follow_decision`].
    fn handle_init(&mut self, origin: Origin) {
        let has_cluster = self.own.cluster.is_some() || self.end == Some(End::Member);
        let reason = if !origin.user.is_root() {
            Reason::denied("only root may create a cluster")
        } else if has_cluster {
            Reason::CannotInit(InitObstacle::HasCluster)
        } else if !self.settings.needs_init() {
            Reason::CannotInit(InitObstacle::Joining)
        } else if self.end.is_some() {
            Reason::ShuttingDown
        } else if self.pending_init.is_some() {
            Reason::Busy { what: "another request is already creating the cluster".into() }
        } else {
            self.pending_init = Some(origin);
            return;
        };
        self.answer(origin, Rejection::not_applied(reason).into());
    }

    /// Rejects the pending request to create a cluster, if there is one.
    fn reject_waiting_init(&mut self, reason: Reason) {
        if let Some(origin) = self.pending_init.take() {
            self.answer(origin, Rejection::not_applied(reason).into());
        }
    }
}
