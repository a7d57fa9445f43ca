//! A server outside of a cluster. It creates a cluster with the other servers of its list or on
//! request, or waits to be added to one. Until then it answers clients only with its status. A damaged
//! member waits in the same way, to be [added again](crate::storage::repair).

use std::collections::BTreeMap;

use raftwright_core::{NodeId, Time};
use raftwright_log::{MemberIdentity, NodeState};
use raftwright_protocol::bootstrap::{Formed, InitialMember};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::format::FORMAT_OLDEST;
use raftwright_protocol::hello::{
    self, ExpectedIdentity, HandshakeState, Hello, PeerIdentity, Protocols, Role,
};
use raftwright_protocol::wire::{Admit, FRAME_BYTES_MAX, Frame};
use raftwright_protocol::{
    Address, AddressClaim, Answer, InitObstacle, KnownMember, MembershipState, NodeStatus, Reason,
    Refusal, Reply, Request, Sections, ServerReport, ServerRole, UserId, fill,
};

use super::action::{Action, DialId, DialResult, WriteStatus};
use super::claims::{Claims, former_cluster_notice};
use super::dials::{DialOutcome, Dials, Redial, redial_time_max};
use super::{End, REPLY_BYTES_MAX, Settings, limit_request_of_peer};
use crate::cluster_id::cluster_id;
use crate::notice::{Notice, Remedy};
use crate::replica::{Origin, known_members};
use crate::server::binding::ConnectionId;
use crate::server::bootstrap::{Bootstrap, Obstacle, Output};
use crate::storage::repair::Damage;

/// Milliseconds before this server first logs what it waits for, and between later checks for a change.
const REPORT_DELAY: u64 = 500;

/// Election timeouts for which a server listens for former peers before it creates a cluster without a request.
const LISTENING_TIMEOUTS: u64 = 3;

/// A server that is not a member of a cluster yet, or was removed from one. It waits until a cluster is formed with
/// it, or adds it.
#[derive(Debug)]
pub struct Joining {
    settings: Settings,
    own: PeerIdentity,
    membership_state: MembershipState,
    /// For a removed server: the address of another initial member, which its notice suggests as a contact.
    other_initial_member: Option<String>,
    bootstrap: Option<Bootstrap>,
    damage: Option<Damage>,
    connections: BTreeMap<ConnectionId, OpenConnection>,
    /// Dials to the other initial members, by their place in the list: they have no ids yet.
    dials: Dials,
    /// Clusters of the members that this server dialled, by the members' place in the list.
    clusters: BTreeMap<u64, u128>,
    pub(super) claims: Claims,
    /// Time by which every running cluster with a member at this address will have dialled this server; `None` once
    /// that time has passed.
    claims_due: Option<Time>,
    /// A request to create a cluster, which waits until `claims_due`.
    init: Option<Origin>,
    /// This server creates a cluster at `claims_due`, without a request.
    creates: bool,
    pub(super) actions: Vec<Action>,
    report_at: Time,
    reported: Option<Notice>,
    end: Option<End>,
    /// Time at which this server ends after a mismatch. The delay lets its report reach the other initial members.
    leave_at: Option<Time>,
}

/// An inbound connection of this server, or one that it has dialled to another initial member.
#[derive(Debug)]
struct OpenConnection {
    party: RemoteRole,
    since: Time,
    /// Bytes that wait for the socket.
    waiting: usize,
    /// Nothing is read from the connection until the other end has read its replies.
    paused: bool,
}

/// Role of the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RemoteRole {
    /// Unknown: no hello has arrived yet.
    UnknownPeer(Credential),
    Client(UserId),
    /// An initial member, with its place in the list if this server dialled it.
    InitialMember(Option<u64>),
    /// A member that asks for this server's identity, or admits it.
    Admission,
    /// The connection is closed after the reply to its hello.
    Closing,
}

impl Joining {
    /// Creates a server whose data directory is new, or belongs to a removed member.
    #[must_use]
    pub fn new(settings: Settings, state: &NodeState, seed: u64, now: Time) -> Self {
        let own = PeerIdentity {
            cluster: state.cluster(),
            former_id: match state {
                NodeState::New { .. } => None,
                NodeState::Member(me) | NodeState::Removed(me, _) => Some(me.id),
            },
            incarnation: state.incarnation(),
            address: settings.address.to_string(),
            state_machine: settings.state_machine.into(),
            ..PeerIdentity::default()
        };
        let mut outputs = Vec::new();
        let (membership_state, bootstrap) = match state {
            NodeState::Removed(_, at) => (MembershipState::Removed { at: *at }, None),
            NodeState::Member(_) => (MembershipState::New, None),
            NodeState::New { .. } => {
                let initial_member =
                    InitialMember { address: own.address.clone(), incarnation: own.incarnation };
                let list = settings.bootstrap_list();
                (MembershipState::New, Some(Bootstrap::new(initial_member, &list, &mut outputs)))
            }
        };
        let formats = Protocols { min: FORMAT_OLDEST, max: settings.newest_format };
        let own_party = own.clone();
        let timeout = settings.election_timeout;
        let dials = Dials::new(own_party, Vec::new(), formats, timeout, seed);
        let creates =
            bootstrap.is_some() && settings.creates_alone() && settings.is_alone_and_reachable();
        let listening = if creates { LISTENING_TIMEOUTS * timeout } else { 0 };
        let mut joining = Self {
            other_initial_member: other_initial_member(state, &own.address),
            claims: Claims::new(own.clone(), timeout),
            claims_due: Some(now + redial_time_max(timeout).max(listening)),
            creates,
            init: None,
            settings,
            own,
            membership_state,
            bootstrap,
            damage: None,
            connections: BTreeMap::new(),
            dials,
            clusters: BTreeMap::new(),
            actions: Vec::new(),
            report_at: now + REPORT_DELAY,
            reported: None,
            end: None,
            leave_at: None,
        };
        joining.dial_others(now);
        joining.execute_bootstrap_outputs(now, outputs);
        joining
    }

    /// Creates the server of a damaged member, which waits for its repair.
    #[must_use]
    pub fn damaged(settings: Settings, damage: Damage, seed: u64, now: Time) -> Self {
        let mut joining = Self::new(settings, &NodeState::Member(damage.me.clone()), seed, now);
        joining.actions.push(Action::Log(Notice::Damaged(damage.what.clone())));
        joining.damage = Some(damage);
        joining
    }

    /// Connects to the other initial members.
    fn dial_others(&mut self, now: Time) {
        let Some(bootstrap) = &self.bootstrap else { return };
        for (place, address) in bootstrap.addresses_to_dial().enumerate() {
            let to = ExpectedIdentity { address: address.to_owned(), ..Default::default() };
            let place = place as u64;
            self.dials.keep_connected(now, place, Role::InitialMember, to, &mut self.actions);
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

    /// Handles the outcome of connecting to another server, with the handshake.
    fn handle_dial_outcome(&mut self, now: Time, outcome: Option<DialOutcome>) {
        match outcome {
            Some(DialOutcome::Welcomed { number, connection, welcome, .. }) => {
                self.add_connection(now, connection, RemoteRole::InitialMember(Some(number)));
                self.clusters.extend(welcome.from.cluster.map(|cluster| (number, cluster)));
                self.handle_member_connection(now, connection, &welcome.from);
            }
            Some(DialOutcome::Unwelcome { refused, .. }) => {
                self.actions.push(Action::LogRefusal(refused));
            }
            // Initial members are dialled until they answer, and no other servers are dialled.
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
                self.update_bootstrap(now, |bootstrap, out| {
                    bootstrap.handle_report(id, report, out)
                });
            }
            (RemoteRole::Admission | RemoteRole::InitialMember(Some(_)), Frame::Admit(admit)) => {
                self.handle_admission(admit)
            }
            (_, Frame::Ping { nonce }) => self.push(id, &Frame::Pong { nonce }),
            _ => self.close(now, id),
        }
    }

    /// Handles the hello on an inbound connection: accepts or refuses the other end.
    fn handle_hello(&mut self, now: Time, id: ConnectionId, credential: Credential, hello: &Hello) {
        let known = HandshakeState {
            own: &self.own,
            membership_state: self.membership_state,
            membership: None,
            committed: None,
            peers: &BTreeMap::new(),
            starts: &[],
            frame_bytes_max: u32::try_from(FRAME_BYTES_MAX).unwrap_or(u32::MAX),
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
            Err(refused) => {
                self.claims.note_hello(now, credential, hello);
                if let Some(damage) = &mut self.damage {
                    damage.has_peers |=
                        hello.role == Role::Peer && hello.from.cluster == self.own.cluster;
                }
                (RemoteRole::Closing, Frame::Refused(refused))
            }
        };
        self.push(id, &frame);
        self.actions.push(Action::AllowLargeFrames(id));
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.party = party;
        }
        if party == RemoteRole::InitialMember(None) {
            self.handle_member_connection(now, id, &hello.from);
        }
    }

    /// Handles a connection to another initial member, or to a member of an existing cluster.
    fn handle_member_connection(&mut self, now: Time, id: ConnectionId, party: &PeerIdentity) {
        let initial_member =
            InitialMember { address: party.address.clone(), incarnation: party.incarnation };
        self.update_bootstrap(now, |bootstrap, out| {
            bootstrap.handle_connection(id, initial_member, out)
        });
    }

    fn push(&mut self, id: ConnectionId, frame: &Frame) {
        self.send(Action::push(id, frame));
    }

    /// Adds an action. If it sends a frame, its bytes count as waiting for the socket.
    fn send(&mut self, action: Action) {
        if let Action::Push { to, frame, .. } = &action
            && let Some(connection) = self.connections.get_mut(to)
        {
            connection.waiting += frame.byte_count();
        }
        self.actions.push(action);
    }

    /// Answers a client's request for the status or for a new cluster. Refuses all other requests, because this
    /// server is not a member.
    pub fn handle_request(&mut self, origin: Origin, request: &Request) {
        let reason = match (request, self.membership_state) {
            (Request::Init, _) => return self.handle_init(origin),
            // The status lists the members. A damaged server has no table of users, so only root may see it.
            (Request::Report(_), _) if self.damage.is_some() && !origin.user.is_root() => {
                Reason::NotReady
            }
            (Request::Report(sections), _) => {
                // A removed server still has the data of clients, but cannot tell who is an administrator. So the
                // sections that show such data are left out.
                let sections = fill!(Sections { top_seconds: 0, inspection: false, ..*sections });
                let answer = Answer::Report(Box::new(ServerReport::of(self.status(), sections)));
                let reply = Box::new(Reply { answer, forwarded_to: None });
                return self.actions.push(Action::Report { origin, reply });
            }
            (_, MembershipState::Removed { at }) => Reason::Removed { at },
            _ => Reason::NotReady,
        };
        self.answer(origin, Refusal::not_applied(reason).into());
    }

    /// Sends the answer to a request.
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
            claims: self.claims.iter().cloned().collect()
        });
        if let Some(damage) = &self.damage {
            // The status shows a damaged server as the member that its peers still know.
            status.id = Some(damage.me.id);
            status.membership_state = MembershipState::Member;
            status.members = known_members(&damage.membership);
            status.damage = Some(damage.what.clone());
        }
        status
    }

    /// Returns the initial members that this server was started with, if it is one of them.
    fn initial_members(&self) -> Vec<KnownMember> {
        let is_listed =
            self.settings.bootstrap_list().iter().any(|it| self.settings.is_own_address(it));
        if self.bootstrap.is_none() || !is_listed {
            return Vec::new();
        }
        let known = |address: &Address| {
            fill!(KnownMember {
                address: address.to_string(),
                voter: true,
                data: match address.is_same_address(&self.settings.address) {
                    true => self.settings.member_data.clone(),
                    false => BTreeMap::new(),
                }
            })
        };
        self.settings.cluster.iter().map(known).collect()
    }

    /// Handles the end of a connection.
    pub fn handle_closed_connection(&mut self, now: Time, id: ConnectionId) {
        if self.dials.is_in_handshake(id) {
            let outcome = self.dials.handle_closed_connection(now, id, &mut self.actions);
            return self.handle_dial_outcome(now, outcome);
        }
        self.close(now, id);
    }

    /// Closes a connection, and drops what depends on it. A dialled initial member is dialled again.
    fn close(&mut self, now: Time, id: ConnectionId) {
        let Some(OpenConnection { party, .. }) = self.connections.remove(&id) else { return };
        self.actions.push(Action::Close(id));
        self.init.take_if(|origin| origin.connection == id.0);
        if let RemoteRole::InitialMember(dialled) = party {
            if let Some(bootstrap) = &mut self.bootstrap {
                bootstrap.handle_closed_connection(id);
            }
            if let Some(place) = dialled {
                self.dials.handle_lost_connection(
                    now,
                    place,
                    Redial::AfterPause,
                    &mut self.actions,
                );
            }
        }
    }

    /// Handles the write status of a connection: reading resumes once the other end has read its
    /// replies.
    pub fn handle_write_status(&mut self, now: Time, id: ConnectionId, flushed: WriteStatus) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.waiting = flushed.waiting;
        if connection.party == RemoteRole::Closing && flushed.waiting == 0 {
            return self.close(now, id);
        }
        self.resume_if_read(id);
    }

    /// Reads from a paused connection again, once the other end has read enough of its replies.
    fn resume_if_read(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.paused && connection.waiting < REPLY_BYTES_MAX {
            connection.paused = false;
            self.actions.push(Action::Resume(id));
        }
    }

    /// Passes an event to the bootstrap, and carries out the resulting outputs.
    fn update_bootstrap(&mut self, now: Time, act: impl FnOnce(&mut Bootstrap, &mut Vec<Output>)) {
        let mut outputs = Vec::new();
        if let Some(bootstrap) = &mut self.bootstrap {
            act(bootstrap, &mut outputs);
        }
        self.execute_bootstrap_outputs(now, outputs);
    }

    /// Carries out the outputs of the bootstrap.
    fn execute_bootstrap_outputs(&mut self, now: Time, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Formed(formed) => self.join_formed_cluster(formed),
                Output::Send(id, report) => self.push(id, &Frame::Bootstrap(report)),
                Output::Obstacle(
                    mismatch @ (Obstacle::DifferentLists { .. } | Obstacle::AddressClash { .. }),
                ) => {
                    self.end.get_or_insert(End::Mismatch(mismatch.to_string()));
                    self.leave_at = Some(now + self.settings.election_timeout / 2);
                }
                Output::Obstacle(other) => self.actions.push(Action::Log(other.operator_notice())),
            }
        }
    }

    /// Makes this server a member of the cluster that the initial members have formed.
    fn join_formed_cluster(&mut self, formed: Formed) {
        let Formed { cluster, initial_members } = formed;
        let own = (&self.own.address, self.own.incarnation);
        let place = initial_members.iter().position(|f| (&f.address, f.incarnation) == own);
        let Some(place) = place else { return };
        self.become_member(cluster, NodeId(place as u64 + 1), initial_members);
    }

    /// Returns `true` if this server can be added to `cluster`. A former member can only return to its own cluster. A
    /// new server cannot join if the servers in [`Settings::cluster`] are members of other clusters only.
    #[must_use]
    pub fn may_join(&self, cluster: u128) -> bool {
        if let Some(own) = self.own.cluster {
            return own == cluster;
        }
        self.clusters.is_empty() || self.clusters.values().any(|own| *own == cluster)
    }

    /// Handles a leader's message that this server is a member now. Ignores it if it is from
    /// another cluster, or older than the removal of this server.
    fn handle_admission(&mut self, admit: Admit) {
        if !self.may_join(admit.cluster) {
            return self.actions.push(Action::WarnProtocolError(format!(
                "a server of cluster {:032x} wants to add this one, and the members that it was \
                 started with belong to another one; it was not added",
                admit.cluster
            )));
        }
        let is_stale =
            matches!(self.membership_state, MembershipState::Removed { at } if admit.at < at);
        // An earlier id must not be reused: a repair may have moved aside the votes that were given under it.
        let is_new_id = self.own.former_id < Some(admit.id);
        if admit.incarnation == self.own.incarnation && is_new_id && !is_stale {
            self.refuse_waiting_init(InitObstacle::Joining);
            self.become_member(admit.cluster, admit.id, admit.initial_members);
        }
    }

    /// Stores this server's identity as a member, and ends this run. The identity has the address that this server
    /// was started with, because the operator may have added it by another name.
    fn become_member(&mut self, cluster: u128, id: NodeId, initial_members: Vec<InitialMember>) {
        let me = MemberIdentity {
            incarnation: self.own.incarnation,
            cluster,
            id,
            address: self.own.address.clone(),
            initial_members,
        };
        match self.damage.take() {
            Some(Damage { me: old, .. }) => {
                let what = format!(
                    "a leader repairs this member as {id}; the files of {0} stay in damaged-{0}: check the disk",
                    old.id
                );
                self.actions.extend([Action::BeginAgainAs(me), Action::Log(Notice::Warning(what))]);
            }
            None => self.actions.push(Action::Store(NodeState::Member(me))),
        }
        // A server that is to stop becomes a member at its next start.
        if self.end != Some(End::Stopped) {
            self.end = Some(End::Member);
            self.leave_at = None;
        }
    }

    /// Stops this server at once.
    pub fn stop(&mut self) {
        self.end = Some(End::Stopped);
        self.leave_at = None;
    }

    /// Carries out everything that is due at `now`, such as to connect to other servers.
    pub fn step(&mut self, now: Time) {
        for outcome in self.dials.handle_timeouts(now, &mut self.actions) {
            self.handle_dial_outcome(now, Some(outcome));
        }
        self.claims.expire(now);
        self.claims_due.take_if(|due| *due <= now);
        if let Some(damage) =
            self.damage.as_ref().filter(|it| !it.has_peers && self.claims_due.is_none())
        {
            self.end.get_or_insert_with(|| End::Damaged(damage.what.clone()));
        }
        self.continue_init();
        self.continue_creation();
        if self.report_at <= now && self.end != Some(End::Member) {
            self.report_waiting();
        }
        if self.report_at <= now {
            self.report_at = now + REPORT_DELAY;
            self.close_temporary_connections(now);
        }
        self.leave_at.take_if(|at| *at <= now);
    }

    /// Returns the time at which [`Self::step`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.leave_at.into_iter().chain(self.dials.next_deadline()).chain([self.report_at]).min()
    }

    /// Returns the reason why this run has ended, once its last actions are taken.
    pub fn take_end(&mut self) -> Option<End> {
        let stays = self.leave_at.is_some() || !self.actions.is_empty();
        self.end.take_if(|_| !stays)
    }

    /// Reports what this server waits for, if that has changed since the last report.
    fn report_waiting(&mut self) {
        let notice = match (&self.bootstrap, self.membership_state) {
            // This server's list names no other server, so the notice depends on the claims.
            (Some(bootstrap), _) if bootstrap.addresses_to_dial().next().is_none() => {
                self.lone_waiting_notice(bootstrap)
            }
            (Some(bootstrap), _) => bootstrap.waiting_notice(),
            (None, MembershipState::Removed { at }) => Some(Notice::ChangeNeeded {
                text: format!("removed from its cluster at index {at}; it can be added again"),
                remedy: Remedy::add(
                    &self.own.address,
                    self.other_initial_member.as_deref().unwrap_or("ADDRESS"),
                ),
            }),
            (None, _) => None,
        };
        if notice != self.reported {
            self.reported.clone_from(&notice);
            self.actions.extend(notice.map(Action::Log));
        }
    }

    /// Returns the notice about what a new server waits for if its list names no other server.
    fn lone_waiting_notice(&self, bootstrap: &Bootstrap) -> Option<Notice> {
        let address = self.own.address.clone();
        match self.claims.iter().min_by_key(|claim| claim.member.is_none()) {
            _ if self.settings.creates_alone() => self.creates.then(|| {
                Notice::Fact("listening for former peers before a new cluster is created".into())
            }),
            Some(AddressClaim { member: Some(id), by, .. }) => Some(Notice::ChangeNeeded {
                text: format!(
                    "waiting to be replaced: {by} looks for its member {id} at this address, and \
                     this server does not have the data of {id}"
                ),
                remedy: Remedy::replace(&id.to_string(), &address, by),
            }),
            Some(AddressClaim { by, .. }) => Some(Notice::LacksSecret { by: by.clone() }),
            None if self.awaits_init() => Some(Notice::AwaitsInit { address }),
            // It is not known yet if this server is to be added, or replaces a member.
            None if self.claims_due.is_some() => None,
            None => bootstrap.waiting_notice(),
        }
    }

    /// Closes inbound connections whose other end has sent no hello in time, or has not closed them after its
    /// exchange.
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

    /// Returns `true` if this server has no cluster, and creates one on request.
    fn awaits_init(&self) -> bool {
        self.own.cluster.is_none() && self.settings.needs_init() && self.end.is_none()
    }

    /// Handles a request to create a cluster. [`Self::continue_init`] answers it, unless it is
    /// refused at once.
    fn handle_init(&mut self, origin: Origin) {
        let has_cluster = self.own.cluster.is_some() || self.end == Some(End::Member);
        let reason = if !origin.user.is_root() {
            Reason::Denied { what: "only root may create a cluster".into() }
        } else if has_cluster {
            Reason::CannotInit(InitObstacle::HasCluster)
        } else if !self.settings.needs_init() {
            Reason::CannotInit(InitObstacle::Joining)
        } else if self.end.is_some() {
            Reason::ShuttingDown
        } else if self.init.is_some() {
            Reason::Busy { what: "another request creates the cluster".into() }
        } else {
            return self.init = Some(origin);
        };
        self.answer(origin, Refusal::not_applied(reason).into());
    }

    /// Creates the requested cluster, unless another one claims this server's address. A server
    /// that has just started first gives the members of such a cluster time to dial it.
    fn continue_init(&mut self) {
        let claim = self.claims.iter().next().map(|claim| claim.by.clone());
        if let Some(by) = claim {
            return self.refuse_waiting_init(InitObstacle::Claimed { by });
        }
        let is_due = self.claims_due.is_none() && self.awaits_init();
        let Some(origin) = self.init.take_if(|_| is_due) else { return };
        let cluster = self.create_cluster_of_one();
        self.answer(origin, Answer::Initialized { cluster });
    }

    /// Creates a cluster without a request if no former peer has dialled by `claims_due`. After a claim, this run
    /// creates no cluster, even if the claim expires.
    fn continue_creation(&mut self) {
        if !self.creates || self.end.is_some() {
            return;
        }
        let claim = self.claims.iter().next().map(|claim| claim.by.clone());
        self.creates = claim.is_none() && self.claims_due.is_some();
        if let Some(by) = claim {
            self.actions.push(Action::Log(former_cluster_notice("creates no cluster", &by)));
        } else if self.claims_due.is_none() {
            self.create_cluster_of_one();
        }
    }

    /// Makes this server the only member of a new cluster. Returns its id.
    fn create_cluster_of_one(&mut self) -> u128 {
        let address = self.own.address.clone();
        let incarnation = self.own.incarnation;
        let initial_members = vec![InitialMember { address, incarnation }];
        let cluster = cluster_id(&initial_members);
        self.join_formed_cluster(Formed { cluster, initial_members });
        cluster
    }

    /// Refuses the request to create a cluster, if one waits.
    fn refuse_waiting_init(&mut self, obstacle: InitObstacle) {
        if let Some(origin) = self.init.take() {
            self.answer(origin, Refusal::not_applied(Reason::CannotInit(obstacle)).into());
        }
    }
}

/// Returns the address of another initial member of the cluster from which this server was removed.
fn other_initial_member(state: &NodeState, own: &str) -> Option<String> {
    let NodeState::Removed(me, _) = state else { return None };
    me.initial_members.iter().map(|member| &member.address).find(|other| *other != own).cloned()
}
