//! Dials: lasting connections to other servers, and short exchanges with servers that are to be
//! added. A connection belongs to this module from the dial until the welcome.
//!
//! Sans-I/O: results of dials and received frames go in, actions and outcomes come out.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{NodeId, Random, Time};
use raftwright_protocol::Reason;
use raftwright_protocol::credential::{Credential, has_key};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRefused, PeerIdentity, Protocols, Role, Welcome,
};
use raftwright_protocol::wire::{Admit, Frame};

use super::action::{Action, DialId, DialResult, NoConnection};
use crate::notice::Notice;
use crate::server::binding::ConnectionId;

/// The first and the longest pause between two dials, in milliseconds.
const PAUSE_MIN: u64 = 50;
const PAUSE_MAX: u64 = 1000;

/// Milliseconds for the name lookup, TCP and TLS of a dial. A resolver waits 5 s for each silent name server. The
/// runtime gives up on a silent machine after an election timeout, so a new attempt soon follows a partition.
const DIAL_MAX: u64 = 30_000;

/// Milliseconds of failed dials after which the reason is logged. Every restart of a peer causes a shorter gap.
const LOG_AFTER: u64 = 3000;
/// Maximum number of distinct reasons that are logged for one outage. The other end can cause any number of them.
const LOGGED_FAILURES_MAX: usize = 8;

/// Returns the milliseconds within which a running member dials a peer again: one attempt that
/// times out, the longest pause, and time for the handshake.
pub(super) const fn redial_time_max(election_timeout: u64) -> u64 {
    election_timeout + 2 * PAUSE_MAX
}

/// Connections that this server opens to other servers: those under way, and those to keep.
#[derive(Debug)]
pub(super) struct Dials {
    own: PeerIdentity,
    /// The format versions that this server offers in handshakes.
    pub(super) formats: Protocols,
    /// Latest earlier starts of this server.
    starts: Vec<raftwright_log::Boot>,
    election_timeout: u64,
    random: Random,
    last: u64,
    /// Peers to stay connected to, by the number that the caller gives them.
    persistent_peers: BTreeMap<u64, PersistentPeer>,
    attempts: BTreeMap<DialId, Attempt>,
    /// Connections on which the hello was sent, and whose handshake is not complete.
    handshakes: BTreeMap<ConnectionId, DialHandshake>,
    /// Connections that peers have opened on this server's request. The next dial to such a peer uses its connection
    /// instead of opening one.
    spares: BTreeMap<NodeId, (ConnectionId, Credential)>,
}

/// A dial that has no result yet.
#[derive(Debug)]
struct Attempt {
    purpose: DialPurpose,
    deadline: Time,
    /// Time of the next [`DialOutcome::Slow`].
    slow_at: Time,
}

/// Purpose of a connection to another server, which decides the hello that is sent.
#[derive(Clone, Debug)]
pub(super) enum DialPurpose {
    /// Stay connected to the peer with this number.
    Keep(u64),
    /// Ask a server for its identity.
    Meet { request: u64, address: String },
    /// Tell a new server its identity as a member. If that fails, the server's next refusal causes another attempt.
    Admit(NodeId, Box<Admit>),
    /// Send a snapshot to a member.
    SendSnapshot(NodeId, Box<ExpectedIdentity>),
    /// Open a connection for a peer that cannot dial this server.
    DialBack(NodeId),
}

impl DialPurpose {
    /// Returns the member that could open this connection from its side.
    const fn peer(&self) -> Option<NodeId> {
        match self {
            Self::Keep(number) => Some(NodeId(*number)),
            Self::SendSnapshot(peer, _) => Some(*peer),
            Self::Meet { .. } | Self::Admit(..) | Self::DialBack(_) => None,
        }
    }
}

/// When a lost connection is dialled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redial {
    /// Without a pause, if the connection has lasted.
    AtOnce,
    /// After the usual pause.
    AfterPause,
}

/// A server to which this server stays connected.
#[derive(Debug)]
struct PersistentPeer {
    role: Role,
    to: ExpectedIdentity,
    pause: u64,
    state: DialState,
    /// Time since which there is no connection.
    missed_since: Time,
    /// Reasons for failed dials that were logged since then.
    logged_failures: BTreeSet<String>,
}

/// State of the connection to a [`PersistentPeer`].
#[derive(Clone, Copy, Debug)]
enum DialState {
    /// A dial is under way, or its welcome has not arrived yet.
    Dialling,
    Connected {
        since: Time,
    },
    Pausing {
        until: Time,
    },
}

/// A connection to another server on which this server has sent its hello, and waits for the
/// welcome.
#[derive(Debug)]
struct DialHandshake {
    purpose: DialPurpose,
    credential: Credential,
    hello: Box<Hello>,
    /// The other end has sent its welcome, and was told its identity as a member.
    admitted: bool,
    deadline: Time,
}

/// Result of connecting to another server, with the handshake, which the caller must handle.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DialOutcome {
    /// A lasting connection got its welcome, and belongs to the caller from now on.
    Welcomed { number: u64, connection: ConnectionId, hello: Box<Hello>, welcome: Welcome },
    /// A lasting connection could not be opened.
    Failed { number: u64, why: NoConnection },
    /// The server at the address refused the hello.
    Unwelcome { number: u64, refused: Box<HelloRefused> },
    /// A member accepts a snapshot on this connection, which belongs to the caller from now on.
    SnapshotPath { peer: NodeId, connection: ConnectionId, hello: Box<Hello>, welcome: Welcome },
    /// A member could not be reached for a snapshot, or does not accept one.
    NoSnapshotPath { peer: NodeId },
    /// Answer of a server that was asked for its identity. The caller must close the connection.
    Met {
        request: u64,
        address: String,
        /// Incarnation of the server that has answered, also if it has refused.
        answered: Option<u128>,
        answer: Result<(ConnectionId, Welcome), Reason>,
    },
    /// A dial to a member is slow, and still under way.
    Slow { peer: NodeId },
    /// The connection that a peer has asked for, which belongs to the caller from now on.
    DialledBack { peer: NodeId, connection: ConnectionId, credential: Credential },
}

impl DialOutcome {
    /// Returns the member that a dial has not reached. A refusal counts too, because a stale DNS name may lead to
    /// another server.
    pub(super) const fn unreached_peer(&self) -> Option<NodeId> {
        match self {
            Self::Failed { number, .. } | Self::Unwelcome { number, .. } => Some(NodeId(*number)),
            Self::NoSnapshotPath { peer } | Self::Slow { peer } => Some(*peer),
            _ => None,
        }
    }
}

impl Dials {
    /// Creates the state of outgoing connections. Each hello will contain `own` and the earlier
    /// `starts`.
    pub(super) const fn new(
        own: PeerIdentity,
        starts: Vec<raftwright_log::Boot>,
        formats: Protocols,
        election_timeout: u64,
        seed: u64,
    ) -> Self {
        Self {
            own,
            formats,
            starts,
            election_timeout,
            random: Random::new(seed),
            last: 0,
            persistent_peers: BTreeMap::new(),
            attempts: BTreeMap::new(),
            handshakes: BTreeMap::new(),
            spares: BTreeMap::new(),
        }
    }

    /// Returns the identity that this server sends in its hello.
    pub(super) const fn own(&self) -> &PeerIdentity {
        &self.own
    }

    /// Stops stating in handshakes that this server has moved.
    pub(super) const fn clear_moved(&mut self) {
        self.own.moved = false;
    }

    /// Connects to another server, and stays connected to it from now on.
    pub(super) fn keep_connected(
        &mut self,
        now: Time,
        number: u64,
        role: Role,
        to: ExpectedIdentity,
        out: &mut Vec<Action>,
    ) {
        let known =
            self.persistent_peers.get(&number).map(|peer| (&peer.to.address, peer.to.incarnation));
        if known == Some((&to.address, to.incarnation)) {
            return;
        }
        self.stop_dialling(number, out);
        let peer = PersistentPeer {
            role,
            to,
            pause: PAUSE_MIN,
            state: DialState::Dialling,
            missed_since: now,
            logged_failures: BTreeSet::new(),
        };
        self.persistent_peers.insert(number, peer);
        self.dial(now, DialPurpose::Keep(number), out);
    }

    /// Stays connected only to those servers that are wanted. Open connections are not closed.
    pub(super) fn retain_peers(&mut self, is_needed: impl Fn(u64) -> bool, out: &mut Vec<Action>) {
        let others = self.persistent_peers.keys().copied().filter(|number| !is_needed(*number));
        for number in others.collect::<Vec<_>>() {
            self.stop_dialling(number, out);
        }
    }

    /// Records a peer's new start. Later hellos to this peer name it as the expected start.
    pub(super) fn note_peer_start(&mut self, number: u64, start: raftwright_log::Boot) {
        if let Some(peer) = self.persistent_peers.get_mut(&number) {
            peer.to.start = Some(start);
        }
    }

    /// Stops connecting to the server with this number.
    fn stop_dialling(&mut self, number: u64, out: &mut Vec<Action>) {
        self.persistent_peers.remove(&number);
        self.cancel_dials(|purpose| matches!(purpose, DialPurpose::Keep(of) if *of == number), out);
    }

    /// Cancels the attempt to connect to a peer for a snapshot.
    pub(super) fn cancel_snapshot_dial(&mut self, peer: NodeId, out: &mut Vec<Action>) {
        self.cancel_dials(|of| matches!(of, DialPurpose::SendSnapshot(to, _) if *to == peer), out);
    }

    /// Cancels the dials and handshakes whose purpose matches `is_its`.
    fn cancel_dials(&mut self, is_its: impl Fn(&DialPurpose) -> bool, out: &mut Vec<Action>) {
        let dials = self.attempts.extract_if(.., |_, attempt| is_its(&attempt.purpose));
        out.extend(dials.map(|(dial, _)| Action::CancelDial(dial)));
        let handshakes = self.handshakes.extract_if(.., |_, handshake| is_its(&handshake.purpose));
        out.extend(handshakes.map(|(connection, _)| Action::Close(connection)));
    }

    /// Starts an attempt to connect to another server.
    pub(super) fn dial(&mut self, now: Time, purpose: DialPurpose, out: &mut Vec<Action>) {
        if let DialPurpose::Keep(number) = &purpose {
            let Some(peer) = self.persistent_peers.get_mut(number) else { return };
            peer.state = DialState::Dialling;
        }
        if let Some((connection, credential)) =
            purpose.peer().and_then(|peer| self.spares.remove(&peer))
        {
            return self.send_hello(now, purpose, connection, credential, out);
        }
        let ExpectedIdentity { address, incarnation, .. } = self.create_hello(&purpose).to;
        self.last += 1;
        let dial = DialId(self.last);
        self.attempts.insert(
            dial,
            Attempt { purpose, deadline: now + DIAL_MAX, slow_at: now + self.election_timeout / 2 },
        );
        let with_keys = has_key(self.own.incarnation) || incarnation.is_none_or(has_key);
        out.push(Action::Dial { dial, address, with_keys });
    }

    /// Opens a connection for a peer, unless that is under way.
    pub(super) fn dial_back(&mut self, now: Time, peer: NodeId, out: &mut Vec<Action>) {
        let is_same = |it: &Attempt| matches!(it.purpose, DialPurpose::DialBack(to) if to == peer);
        if self.persistent_peers.contains_key(&peer.0) && !self.attempts.values().any(is_same) {
            self.dial(now, DialPurpose::DialBack(peer), out);
        }
    }

    /// Takes a connection that a peer has opened for this server. It replaces a dial under way, or the next one.
    pub(super) fn add_spare(
        &mut self,
        now: Time,
        peer: NodeId,
        connection: ConnectionId,
        credential: Credential,
        out: &mut Vec<Action>,
    ) {
        let waiting = self.attempts.extract_if(.., |_, it| it.purpose.peer() == Some(peer)).next();
        if let Some((dial, attempt)) = waiting {
            out.push(Action::CancelDial(dial));
            self.send_hello(now, attempt.purpose, connection, credential, out);
        } else if let Some((older, _)) = self.spares.insert(peer, (connection, credential)) {
            out.push(Action::Close(older));
        }
    }

    fn close_if_spare(&mut self, connection: ConnectionId, out: &mut Vec<Action>) {
        let found = self.spares.extract_if(.., |_, (spare, _)| *spare == connection);
        out.extend(found.map(|_| Action::Close(connection)));
    }

    /// Handles the result of an attempt to connect to another server. Sends the hello if there is a
    /// connection.
    pub(super) fn handle_dial_result(
        &mut self,
        now: Time,
        dial: DialId,
        result: DialResult,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        let Some(Attempt { purpose, .. }) = self.attempts.remove(&dial) else {
            out.extend(result.ok().map(|(connection, _)| Action::Close(connection)));
            return None;
        };
        match (purpose, result) {
            (DialPurpose::DialBack(peer), Ok((connection, credential))) => {
                Some(DialOutcome::DialledBack { peer, connection, credential })
            }
            (purpose, Ok((connection, credential))) => {
                self.send_hello(now, purpose, connection, credential, out);
                None
            }
            (purpose, Err(why)) => self.handle_failed_dial(now, purpose, why, out),
        }
    }

    fn send_hello(
        &mut self,
        now: Time,
        purpose: DialPurpose,
        connection: ConnectionId,
        credential: Credential,
        out: &mut Vec<Action>,
    ) {
        let hello = Box::new(self.create_hello(&purpose));
        out.push(Action::push(connection, &Frame::Hello(Hello::clone(&hello))));
        // With the election timeout T: a round trip takes up to T, and the other end may wait T/2 for a pong from an
        // earlier start of this server.
        let deadline = now + self.election_timeout * 3 / 2;
        let handshake = DialHandshake { purpose, credential, hello, admitted: false, deadline };
        self.handshakes.insert(connection, handshake);
    }

    /// Creates the hello for a new connection to another server.
    fn create_hello(&self, purpose: &DialPurpose) -> Hello {
        let admission = |incarnation, address: &String| {
            let address = address.clone();
            (Role::Admission, ExpectedIdentity { incarnation, address, ..Default::default() })
        };
        let (role, to) = match purpose {
            DialPurpose::Keep(number) | DialPurpose::DialBack(NodeId(number)) => {
                match self.persistent_peers.get(number) {
                    Some(peer) => (peer.role, peer.to.clone()),
                    None => (Role::Peer, ExpectedIdentity::default()),
                }
            }
            DialPurpose::Meet { address, .. } => admission(None, address),
            DialPurpose::Admit(_, admit) => admission(Some(admit.incarnation), &admit.address),
            DialPurpose::SendSnapshot(_, to) => (Role::Snapshot, ExpectedIdentity::clone(to)),
        };
        let from = self.own.clone();
        let starts = self.starts.clone();
        Hello { protocol: self.formats.versions_for_role(role), role, from, to, starts }
    }

    /// Returns `true` if this connection to another server still waits for the end of its
    /// handshake.
    pub(super) fn is_in_handshake(&self, connection: ConnectionId) -> bool {
        self.handshakes.contains_key(&connection)
            || self.spares.values().any(|(spare, _)| *spare == connection)
    }

    /// Handles the first frame on a connection that this server has dialled.
    pub(super) fn handle_frame(
        &mut self,
        now: Time,
        connection: ConnectionId,
        frame: Frame,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        self.close_if_spare(connection, out);
        if self.handshakes.get(&connection)?.admitted {
            // The other end closes the connection once its identity is durable.
            return None;
        }
        let DialHandshake { purpose, credential, hello, .. } =
            self.handshakes.remove(&connection)?;
        let frame = match frame {
            Frame::Welcome(Welcome { from, .. }) if !credential.allows(from.incarnation) => {
                let reason = HelloReason::NoKey;
                let refuser = self.own.clone();
                Frame::Refused(Box::new(HelloRefused { reason, refuser, refused: from }))
            }
            // A former id makes the leader begin a repair, so it counts only from a server that has proved its key.
            Frame::Refused(mut refused) if !credential.allows(refused.refuser.incarnation) => {
                refused.refuser.former_id = None;
                Frame::Refused(refused)
            }
            frame => frame,
        };
        if !matches!(frame, Frame::Welcome(_)) {
            out.push(Action::Close(connection));
        }
        match (purpose, frame) {
            (DialPurpose::Keep(number), Frame::Welcome(welcome)) => {
                out.push(Action::AllowLargeFrames(connection));
                if let Some(peer) = self.persistent_peers.get_mut(&number) {
                    peer.state = DialState::Connected { since: now };
                }
                Some(DialOutcome::Welcomed { number, connection, hello, welcome })
            }
            (DialPurpose::Admit(peer, admit), Frame::Welcome(_)) => {
                out.push(Action::push(connection, &Frame::Admit(Admit::clone(&admit))));
                let deadline = now + self.election_timeout;
                let purpose = DialPurpose::Admit(peer, admit);
                let handshake =
                    DialHandshake { purpose, credential, hello, admitted: true, deadline };
                self.handshakes.insert(connection, handshake);
                None
            }
            (DialPurpose::SendSnapshot(peer, _), Frame::Welcome(welcome)) => {
                out.push(Action::AllowLargeFrames(connection));
                out.push(Action::SetUserTimeout(connection));
                Some(DialOutcome::SnapshotPath { peer, connection, hello, welcome })
            }
            (DialPurpose::Meet { request, address }, Frame::Welcome(welcome)) => {
                let answered = Some(welcome.from.incarnation);
                let answer = Ok((connection, welcome));
                Some(DialOutcome::Met { request, address, answered, answer })
            }
            (DialPurpose::Keep(number), Frame::Refused(refused)) => {
                self.pause_before_dial(now, number);
                Some(DialOutcome::Unwelcome { number, refused })
            }
            (DialPurpose::Meet { request, address }, Frame::Refused(refused)) => {
                let answer = Err(Reason::Invalid(refused.to_string()));
                let answered = Some(refused.refuser.incarnation);
                Some(DialOutcome::Met { request, address, answered, answer })
            }
            (purpose, _) => self.handle_failed_dial(
                now,
                purpose,
                NoConnection::Failed("no welcome".into()),
                out,
            ),
        }
    }

    /// Handles an attempt to connect that failed. A lasting connection is tried again after a
    /// pause.
    fn handle_failed_dial(
        &mut self,
        now: Time,
        purpose: DialPurpose,
        why: NoConnection,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        match (purpose, why) {
            (DialPurpose::Keep(number), why) => {
                self.pause_before_dial(now, number);
                self.log_failure(now, number, &why, out);
                Some(DialOutcome::Failed { number, why })
            }
            (DialPurpose::Meet { request, address }, why) => {
                let error = why.to_string();
                let answer = Err(Reason::Unreachable { address: address.clone(), error });
                Some(DialOutcome::Met { request, address, answered: None, answer })
            }
            (DialPurpose::Admit(..) | DialPurpose::DialBack(_), _) => None,
            (DialPurpose::SendSnapshot(peer, _), _) => Some(DialOutcome::NoSnapshotPath { peer }),
        }
    }

    /// Logs why a peer cannot be dialled, once for each reason until the peer is connected again.
    fn log_failure(&mut self, now: Time, number: u64, why: &NoConnection, out: &mut Vec<Action>) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        if now - peer.missed_since >= LOG_AFTER
            && peer.logged_failures.len() < LOGGED_FAILURES_MAX
            && peer.logged_failures.insert(why.to_string())
        {
            out.push(Action::Log(Notice::Warning(format!(
                "cannot reach {}: {why}",
                peer.to.address
            ))));
        }
    }

    /// Handles the end of a connection to another server before its handshake was complete.
    pub(super) fn handle_closed_connection(
        &mut self,
        now: Time,
        connection: ConnectionId,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        self.close_if_spare(connection, out);
        let DialHandshake { purpose, admitted, .. } = self.handshakes.remove(&connection)?;
        out.push(Action::Close(connection));
        match purpose {
            DialPurpose::Admit(peer, _) if admitted => {
                self.dial_without_pause(now, peer.0, out);
                None
            }
            purpose => {
                let why = NoConnection::Failed("the other end closed it".into());
                self.handle_failed_dial(now, purpose, why, out)
            }
        }
    }

    /// Handles the end of a lasting connection. One that lasted less than [`PAUSE_MAX`] is always dialled again after a
    /// pause.
    pub(super) fn handle_lost_connection(
        &mut self,
        now: Time,
        number: u64,
        redial: Redial,
        out: &mut Vec<Action>,
    ) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        let DialState::Connected { since } = peer.state else { return };
        peer.missed_since = now;
        peer.logged_failures.clear();
        // A server that says welcome and then hangs up must not be dialled without a pause.
        if now - since >= PAUSE_MAX {
            peer.pause = PAUSE_MIN;
            if redial == Redial::AtOnce {
                return self.dial(now, DialPurpose::Keep(number), out);
            }
        }
        self.pause_before_dial(now, number);
    }

    /// Ends the pause before the next attempt to connect to a server, if there is one. An open
    /// connection stays as it is.
    pub(super) fn dial_without_pause(&mut self, now: Time, number: u64, out: &mut Vec<Action>) {
        if let Some(peer) = self.persistent_peers.get_mut(&number)
            && let DialState::Pausing { .. } = peer.state
        {
            peer.pause = PAUSE_MIN;
            self.dial(now, DialPurpose::Keep(number), out);
        }
    }

    /// Starts the pause before the next attempt to connect to a server. It grows with every
    /// failure.
    fn pause_before_dial(&mut self, now: Time, number: u64) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        // A random factor from 3/4 to 5/4, so that members that fail together do not dial in step.
        let pause = peer.pause * 3 / 4 + self.random.below(peer.pause / 2);
        peer.state = DialState::Pausing { until: now + pause };
        peer.pause = (peer.pause * 2).min(PAUSE_MAX);
    }

    /// Returns the time at which [`Self::handle_timeouts`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let pauses = self.persistent_peers.values().filter_map(|peer| match peer.state {
            DialState::Pausing { until } => Some(until),
            DialState::Dialling | DialState::Connected { .. } => None,
        });
        let dials = self.attempts.values().map(|attempt| attempt.deadline.min(attempt.slow_at));
        let handshakes = self.handshakes.values().map(|handshake| handshake.deadline);
        pauses.chain(dials).chain(handshakes).min()
    }

    /// Gives up attempts to connect that took too long, and starts those that are due.
    pub(super) fn handle_timeouts(&mut self, now: Time, out: &mut Vec<Action>) -> Vec<DialOutcome> {
        let mut late = Vec::new();
        for (dial, Attempt { purpose, .. }) in
            self.attempts.extract_if(.., |_, attempt| attempt.deadline <= now)
        {
            out.push(Action::CancelDial(dial));
            late.push((purpose, "the name lookup or the handshake timed out"));
        }
        for (connection, handshake) in
            self.handshakes.extract_if(.., |_, handshake| handshake.deadline <= now)
        {
            out.push(Action::Close(connection));
            late.push((handshake.purpose, "timed out"));
        }
        let fail = |(purpose, why): (_, &str)| {
            self.handle_failed_dial(now, purpose, NoConnection::Failed(why.into()), out)
        };
        let mut outcomes: Vec<_> = late.into_iter().filter_map(fail).collect();
        for attempt in self.attempts.values_mut().filter(|attempt| attempt.slow_at <= now) {
            attempt.slow_at = now + self.election_timeout;
            outcomes.extend(attempt.purpose.peer().map(|peer| DialOutcome::Slow { peer }));
        }
        let is_due = |state| matches!(state, DialState::Pausing { until } if until <= now);
        let due = self
            .persistent_peers
            .iter()
            .filter(|(_, peer)| is_due(peer.state))
            .map(|(number, _)| *number);
        for number in due.collect::<Vec<_>>() {
            self.dial(now, DialPurpose::Keep(number), out);
        }
        outcomes
    }
}

#[cfg(test)]
mod tests;
