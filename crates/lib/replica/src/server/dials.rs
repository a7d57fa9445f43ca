//! Outbound connections to other servers, from the dial until the end of the handshake.
//!
//! In the handshake, the dialing server sends a *hello*, and the other server responds with a
//! *welcome* or a rejection. Connections to peers are persistent: they are redialed with
//! exponential backoff whenever they fail. All other connections serve a single exchange, such as
//! identifying a server that is about to be added (see [`DialPurpose`]).
//!
//! For example, if the peer `n2` is down at first:
//!
//! ```text
//! keep_connected(n2)             emits Action::Dial
//! handle_dial_result(Refused)    returns Failed; backs off for about 50 ms
//! handle_timeouts                emits Action::Dial
//! handle_dial_result(Refused)    returns Failed; backs off for about 100 ms
//! handle_timeouts                emits Action::Dial
//! handle_dial_result(Ok)         sends the hello
//! handle_frame(Welcome)          returns Welcomed; the caller now owns the connection
//! ```
//!
//! This module does no I/O. Its inputs are dial results and received frames, and it returns
//! [`Action`]s and [`DialOutcome`]s.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::{NodeId, Random, Time};
use raftwright_protocol::Reason;
use raftwright_protocol::credential::{Credential, has_key};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRejected, PeerIdentity, Protocols, Role, Welcome,
};
use raftwright_protocol::keyring::Keyring;
use raftwright_protocol::report::signals::DialFailure;
use raftwright_protocol::wire::{Admit, Frame};

use super::action::{Action, DialId, DialResult, NoConnection};
use crate::notice::Notice;
use crate::server::ConnectionId;

/// Initial backoff between two dials, in milliseconds.
const BACKOFF_MIN: u64 = 50;
/// Maximum backoff between two dials, in milliseconds, before jitter is applied.
const BACKOFF_MAX: u64 = 1000;

/// Timeout for a whole dial (DNS lookup, TCP and TLS), in milliseconds.
///
/// The timeout is long because a resolver waits 5 s for each unresponsive name server. It does not
/// delay recovery from a partition, because the runtime gives up on an unresponsive host after one
/// election timeout.
const DIAL_MAX: u64 = 30_000;

/// How long dials must fail before the reason is logged, in milliseconds. This keeps the normal
/// restart of a peer out of the log.
const LOG_AFTER: u64 = 3000;
/// Maximum number of distinct failure reasons to log per outage. A limit is needed because the
/// remote end can cause any number of different errors.
const LOGGED_FAILURES_MAX: usize = 8;

/// Returns the maximum time in milliseconds between two dials of a running member to a peer. It
/// covers one attempt that times out, the maximum backoff, and the handshake.
pub(super) const fn redial_time_max(election_timeout: u64) -> u64 {
    election_timeout + 2 * BACKOFF_MAX
}

/// Returns how long what a dial has revealed remains valid, in milliseconds. It lasts for two dials, so
/// that one may be lost.
pub(super) const fn evidence_lifetime(election_timeout: u64) -> u64 {
    2 * redial_time_max(election_timeout)
}

/// Tracks the dials and handshakes in progress, and the peers to which this server stays connected.
#[derive(Debug)]
pub(super) struct Dials {
    /// The identity that this server sends in its handshakes.
    pub(super) own: PeerIdentity,
    /// The format versions that this server offers in handshakes.
    pub(super) formats: Protocols,
    /// The keys that the servers must prove.
    pub(super) keyring: Keyring,
    /// Whether this server has a key to prove.
    has_key: bool,
    election_timeout: u64,
    random: Random,
    last_dial_id: u64,
    /// Peers to stay connected to, keyed by a number that the caller chooses. A member uses the
    /// peer's node ID, and a bootstrapping server uses the peer's position in its list.
    persistent_peers: BTreeMap<u64, PersistentPeer>,
    attempts: BTreeMap<DialId, Attempt>,
    /// Connections on which the hello was sent, and whose handshake is not complete.
    handshakes: BTreeMap<ConnectionId, DialHandshake>,
}

/// A dial that has no result yet.
#[derive(Debug)]
struct Attempt {
    purpose: DialPurpose,
    deadline: Time,
}

/// The purpose of an outbound connection, which determines the hello that is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DialPurpose {
    /// Stay connected to the peer with this number.
    Persistent(u64),
    /// Ask a server for its identity.
    Identify { request: u64, address: String },
    /// Tell a new server the member identity that it was assigned. If this fails, it is retried the
    /// next time the server rejects a regular dial.
    Admit(NodeId, Box<Admit>),
    /// Send a snapshot to a member.
    SendSnapshot(NodeId, Box<ExpectedIdentity>),
    /// Find out which process answers at a peer's recorded address.
    Verify(Box<ExpectedIdentity>),
}

/// When to redial after a connection is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Redial {
    /// Without backoff, provided that the connection was open for at least [`BACKOFF_MAX`].
    Immediately,
    /// After the usual backoff.
    AfterBackoff,
}

/// A server to which this server stays connected.
#[derive(Debug)]
struct PersistentPeer {
    role: Role,
    to: ExpectedIdentity,
    /// Backoff to apply after the next failure, in milliseconds.
    backoff: u64,
    state: DialState,
    /// Start of the current outage.
    disconnected_since: Time,
    /// Failure reasons that have been logged during the current outage.
    logged_failures: BTreeSet<String>,
    last_failure: Option<NoConnection>,
}

/// State of the connection to a [`PersistentPeer`].
#[derive(Clone, Copy, Debug)]
enum DialState {
    /// A dial or its handshake is in progress.
    Dialling,
    Connected {
        since: Time,
    },
    BackingOff {
        until: Time,
    },
}

/// An outbound connection on which the hello has been sent, but whose handshake is not complete.
#[derive(Debug)]
struct DialHandshake {
    purpose: DialPurpose,
    credential: Credential,
    hello: Box<Hello>,
    /// `true` once the remote server has sent its welcome and has been sent its member identity.
    admitted: bool,
    deadline: Time,
}

/// The result of a dial and its handshake, which the caller must handle.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DialOutcome {
    /// A persistent connection completed its handshake. The caller now owns the connection.
    Welcomed {
        number: u64,
        connection: ConnectionId,
        hello: Box<Hello>,
        welcome: Welcome,
        /// The key that the server has proved.
        key: Option<u128>,
    },
    /// A persistent connection could not be opened.
    Failed { number: u64, why: NoConnection },
    /// The server at the address rejected the hello of a persistent connection.
    Rejected { number: u64, rejected: Box<HelloRejected> },
    /// A connection for a snapshot transfer completed its handshake. The caller now owns the
    /// connection.
    SnapshotConnected {
        peer: NodeId,
        connection: ConnectionId,
        hello: Box<Hello>,
        welcome: Welcome,
    },
    /// A connection for a snapshot transfer could not be opened, or was rejected.
    SnapshotFailed { peer: NodeId },
    /// The result of asking a server for its identity.
    Identified { request: u64, address: String, answer: Result<Welcome, Reason> },
    /// The welcome from a peer's recorded address, or the reason why there is none.
    Verified { hello: Box<Hello>, answer: Result<Welcome, String> },
}

impl Dials {
    /// Creates a dialer without any connections. Each hello will contain the identity `own`.
    /// `election_timeout` is in milliseconds.
    pub(super) const fn new(
        own: PeerIdentity,
        formats: Protocols,
        election_timeout: u64,
        seed: u64,
    ) -> Self {
        Self {
            has_key: has_key(own.incarnation),
            keyring: Keyring { keys: BTreeMap::new(), pass: None },
            own,
            formats,
            election_timeout,
            random: Random::new(seed),
            last_dial_id: 0,
            persistent_peers: BTreeMap::new(),
            attempts: BTreeMap::new(),
            handshakes: BTreeMap::new(),
        }
    }

    /// Makes a server with a `key` prove it on all connections, even if its incarnation does not show one.
    pub(super) const fn with_key(mut self, key: Option<u128>) -> Self {
        self.has_key |= key.is_some();
        self
    }

    /// Dials a server and keeps redialing whenever the connection fails. Does nothing if `number`
    /// is already registered with the same address and incarnation.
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
            backoff: BACKOFF_MIN,
            state: DialState::Dialling,
            disconnected_since: now,
            logged_failures: BTreeSet::new(),
            last_failure: None,
        };
        self.persistent_peers.insert(number, peer);
        self.dial(now, DialPurpose::Persistent(number), out);
    }

    /// Stops dialing the peers for which `is_needed` returns `false`. Established connections stay
    /// open.
    pub(super) fn retain_peers(&mut self, is_needed: impl Fn(u64) -> bool, out: &mut Vec<Action>) {
        let others = self.persistent_peers.keys().copied().filter(|number| !is_needed(*number));
        for number in others.collect::<Vec<_>>() {
            self.stop_dialling(number, out);
        }
    }

    /// Records a peer's latest boot. Later hellos to this peer include it as the expected boot.
    pub(super) fn note_peer_start(&mut self, number: u64, start: raftwright_log::Boot) {
        if let Some(peer) = self.persistent_peers.get_mut(&number) {
            peer.to.start = Some(start);
        }
    }

    /// Stops dialing the peer with this number.
    fn stop_dialling(&mut self, number: u64, out: &mut Vec<Action>) {
        self.persistent_peers.remove(&number);
        self.cancel_dials(
            |purpose| matches!(purpose, DialPurpose::Persistent(of) if *of == number),
            out,
        );
    }

    /// Cancels the attempt to connect to a peer for a snapshot.
    pub(super) fn cancel_snapshot_dial(&mut self, peer: NodeId, out: &mut Vec<Action>) {
        self.cancel_dials(|of| matches!(of, DialPurpose::SendSnapshot(to, _) if *to == peer), out);
    }

    /// Cancels the dials and handshakes whose purpose satisfies `should_cancel`.
    fn cancel_dials(
        &mut self,
        should_cancel: impl Fn(&DialPurpose) -> bool,
        out: &mut Vec<Action>,
    ) {
        let dials = self.attempts.extract_if(.., |_, attempt| should_cancel(&attempt.purpose));
        out.extend(dials.map(|(dial, _)| Action::CancelDial(dial)));
        let handshakes =
            self.handshakes.extract_if(.., |_, handshake| should_cancel(&handshake.purpose));
        out.extend(handshakes.map(|(connection, _)| Action::Close(connection)));
    }

    /// Starts an attempt to connect to another server.
    pub(super) fn dial(&mut self, now: Time, purpose: DialPurpose, out: &mut Vec<Action>) {
        if let DialPurpose::Persistent(number) = &purpose {
            let Some(peer) = self.persistent_peers.get_mut(number) else { return };
            peer.state = DialState::Dialling;
        }

        let ExpectedIdentity { address, incarnation, .. } = self.create_hello(&purpose).to;
        self.last_dial_id += 1;
        let dial = DialId(self.last_dial_id);
        self.attempts.insert(dial, Attempt { purpose, deadline: now + DIAL_MAX });
        let with_keys = self.has_key || incarnation.is_none_or(has_key);
        out.push(Action::Dial { dial, address, with_keys });
    }

    /// Asks which process answers at a peer's address, unless the same question is in progress.
    pub(super) fn verify(&mut self, now: Time, to: ExpectedIdentity, out: &mut Vec<Action>) {
        let purpose = DialPurpose::Verify(Box::new(to));
        let is_in_progress = self.attempts.values().any(|it| it.purpose == purpose)
            || self.handshakes.values().any(|it| it.purpose == purpose);
        if !is_in_progress {
            self.dial(now, purpose, out);
        }
    }

    /// Handles the result of a dial, and sends the hello if the dial succeeded.
    pub(super) fn handle_dial_result(
        &mut self,
        now: Time,
        dial: DialId,
        result: DialResult,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        let Some(Attempt { purpose, .. }) = self.attempts.remove(&dial) else {
            // The dial was canceled or has timed out.
            if let Ok((connection, _)) = result {
                out.push(Action::Close(connection));
            }
            return None;
        };
        match result {
            Ok((connection, credential)) => {
                let hello = Box::new(self.create_hello(&purpose));
                out.push(Action::push(connection, &Frame::Hello(Hello::clone(&hello))));
                // Allow 1.5 election timeouts: up to one for the round trip, and another half because the
                // remote end may first verify this server's address.
                let deadline = now + self.election_timeout * 3 / 2;
                let handshake =
                    DialHandshake { purpose, credential, hello, admitted: false, deadline };
                self.handshakes.insert(connection, handshake);
                None
            }
            Err(why) => self.handle_failed_dial(now, purpose, why, out),
        }
    }

    /// Creates the hello for a new connection to another server.
    fn create_hello(&self, purpose: &DialPurpose) -> Hello {
        let admission = |incarnation, address: &String| {
            let address = address.clone();
            (Role::Admission, ExpectedIdentity { incarnation, address, ..Default::default() })
        };
        let (role, to) = match purpose {
            DialPurpose::Persistent(number) => match self.persistent_peers.get(number) {
                Some(peer) => (peer.role, peer.to.clone()),
                None => (Role::Peer, ExpectedIdentity::default()),
            },
            DialPurpose::Verify(to) => (Role::Admission, ExpectedIdentity::clone(to)),
            DialPurpose::Identify { address, .. } => admission(None, address),
            DialPurpose::Admit(_, admit) => admission(Some(admit.incarnation), &admit.address),
            DialPurpose::SendSnapshot(_, to) => (Role::Snapshot, ExpectedIdentity::clone(to)),
        };
        let from = self.own.clone();
        Hello { protocol: self.formats.versions_for_role(role), role, from, to }
    }

    /// Returns `true` if this module still owns the connection, because its handshake is incomplete.
    pub(super) fn is_in_handshake(&self, connection: ConnectionId) -> bool {
        self.handshakes.contains_key(&connection)
    }

    /// Handles the response to the hello on a connection that this server dialed.
    pub(super) fn handle_frame(
        &mut self,
        now: Time,
        connection: ConnectionId,
        frame: Frame,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        if self.handshakes.get(&connection)?.admitted {
            // Nothing more is expected. The remote server closes the connection once it has
            // persisted its identity.
            return None;
        }
        let DialHandshake { purpose, credential, hello, .. } =
            self.handshakes.remove(&connection)?;

        // Do not trust an identity that the connection's credential does not prove.
        let frame = match frame {
            Frame::Welcome(Welcome { from, .. })
                if !self.keyring.allows(credential, from.incarnation) =>
            {
                let reason = HelloReason::NoKey;
                let rejecter = self.own.clone();
                Frame::Rejected(Box::new(HelloRejected { reason, rejecter, rejected: from }))
            }
            // These rejections stop this member, so they must come from a server.
            Frame::Rejected(mut rejected)
                if matches!(
                    rejected.reason,
                    HelloReason::Replaced { .. } | HelloReason::Removed { .. }
                ) && !credential.is_server() =>
            {
                rejected.reason = HelloReason::WrongCluster;
                rejected.rejecter.former_id = None;
                Frame::Rejected(rejected)
            }
            // A `former_id` makes the leader start a repair, so it is trusted only if the server
            // has proved that it holds the key of its data directory.
            Frame::Rejected(mut rejected)
                if !self.keyring.allows(credential, rejected.rejecter.incarnation) =>
            {
                rejected.rejecter.former_id = None;
                Frame::Rejected(rejected)
            }
            frame => frame,
        };
        if !matches!(frame, Frame::Welcome(_)) {
            out.push(Action::Close(connection));
        }

        match (purpose, frame) {
            (DialPurpose::Persistent(number), Frame::Welcome(welcome)) => {
                out.push(Action::AllowLargeFrames(connection));
                if let Some(peer) = self.persistent_peers.get_mut(&number) {
                    peer.state = DialState::Connected { since: now };
                }
                let key = credential.key;
                Some(DialOutcome::Welcomed { number, connection, hello, welcome, key })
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
                Some(DialOutcome::SnapshotConnected { peer, connection, hello, welcome })
            }
            (DialPurpose::Identify { request, address }, Frame::Welcome(welcome)) => {
                out.push(Action::Close(connection));
                Some(DialOutcome::Identified { request, address, answer: Ok(welcome) })
            }
            (DialPurpose::Verify(_), Frame::Welcome(welcome)) => {
                out.push(Action::Close(connection));
                Some(DialOutcome::Verified { hello, answer: Ok(welcome) })
            }
            (DialPurpose::Verify(_), Frame::Rejected(rejected)) => {
                Some(DialOutcome::Verified { hello, answer: Err(rejected.why()) })
            }
            (DialPurpose::Persistent(number), Frame::Rejected(rejected)) => {
                self.start_backoff(now, number);
                Some(DialOutcome::Rejected { number, rejected })
            }
            (DialPurpose::Identify { request, address }, Frame::Rejected(rejected)) => {
                let answer = Err(match rejected.reason {
                    HelloReason::WrongCluster => Reason::HasData { address: address.clone() },
                    _ => Reason::Invalid(rejected.to_string()),
                });
                Some(DialOutcome::Identified { request, address, answer })
            }
            (purpose, _) => {
                let why = NoConnection::Failed("the server did not accept the handshake".into());
                self.handle_failed_dial(now, purpose, why, out)
            }
        }
    }

    /// Handles a failed dial or handshake. A persistent connection is redialed after a backoff.
    fn handle_failed_dial(
        &mut self,
        now: Time,
        purpose: DialPurpose,
        why: NoConnection,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        match (purpose, why) {
            (DialPurpose::Persistent(number), why) => {
                self.start_backoff(now, number);
                self.log_failure(now, number, &why, out);
                Some(DialOutcome::Failed { number, why })
            }
            (DialPurpose::Identify { request, address }, why) => {
                let error = why.to_string();
                let answer = Err(Reason::Unreachable { address: address.clone(), error });
                Some(DialOutcome::Identified { request, address, answer })
            }
            (purpose @ DialPurpose::Verify(_), why) => {
                let hello = Box::new(self.create_hello(&purpose));
                Some(DialOutcome::Verified { hello, answer: Err(why.to_string()) })
            }
            (DialPurpose::Admit(..), _) => None,
            (DialPurpose::SendSnapshot(peer, _), _) => Some(DialOutcome::SnapshotFailed { peer }),
        }
    }

    /// Returns why the latest dial of the current outage has failed.
    pub(super) fn last_failure(&self, number: u64) -> Option<DialFailure> {
        let peer = self.persistent_peers.get(&number)?;
        let is_connected = matches!(peer.state, DialState::Connected { .. });
        Some(match peer.last_failure.as_ref().filter(|_| !is_connected)? {
            NoConnection::Refused => DialFailure::Refused,
            NoConnection::Failed(why) => DialFailure::Other(why.clone()),
            denied => DialFailure::Denied(denied.to_string()),
        })
    }

    /// Logs why a peer cannot be reached. Each reason is logged once per outage.
    fn log_failure(&mut self, now: Time, number: u64, why: &NoConnection, out: &mut Vec<Action>) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        peer.last_failure = Some(why.clone());
        if now - peer.disconnected_since >= LOG_AFTER
            && peer.logged_failures.len() < LOGGED_FAILURES_MAX
            && peer.logged_failures.insert(why.to_string())
        {
            out.push(Action::Log(Notice::Warning(format!(
                "cannot reach {}: {why}",
                peer.to.address
            ))));
        }
    }

    /// Handles a connection that was closed before its handshake was complete.
    pub(super) fn handle_closed_connection(
        &mut self,
        now: Time,
        connection: ConnectionId,
        out: &mut Vec<Action>,
    ) -> Option<DialOutcome> {
        let DialHandshake { purpose, admitted, .. } = self.handshakes.remove(&connection)?;
        out.push(Action::Close(connection));
        match purpose {
            DialPurpose::Admit(peer, _) if admitted => {
                self.dial_without_backoff(now, peer.0, out);
                None
            }
            purpose => {
                let why = NoConnection::Failed("connection closed during the handshake".into());
                self.handle_failed_dial(now, purpose, why, out)
            }
        }
    }

    /// Handles the loss of an established persistent connection, and schedules the redial.
    pub(super) fn handle_lost_connection(
        &mut self,
        now: Time,
        number: u64,
        redial: Redial,
        out: &mut Vec<Action>,
    ) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        let DialState::Connected { since } = peer.state else { return };
        peer.disconnected_since = now;
        peer.logged_failures.clear();
        peer.last_failure = None;
        // A short-lived connection does not reset the backoff. Otherwise, a server that disconnects
        // right after its welcome would be redialed in a tight loop.
        if now - since >= BACKOFF_MAX {
            peer.backoff = BACKOFF_MIN;
            if redial == Redial::Immediately {
                return self.dial(now, DialPurpose::Persistent(number), out);
            }
        }
        self.start_backoff(now, number);
    }

    /// Dials a peer immediately and resets its backoff, if the peer is currently in backoff. Does
    /// nothing if the peer is connected or being dialed.
    pub(super) fn dial_without_backoff(&mut self, now: Time, number: u64, out: &mut Vec<Action>) {
        if let Some(peer) = self.persistent_peers.get_mut(&number)
            && let DialState::BackingOff { .. } = peer.state
        {
            peer.backoff = BACKOFF_MIN;
            self.dial(now, DialPurpose::Persistent(number), out);
        }
    }

    /// Schedules the next dial to a peer, and doubles the backoff up to [`BACKOFF_MAX`].
    fn start_backoff(&mut self, now: Time, number: u64) {
        let Some(peer) = self.persistent_peers.get_mut(&number) else { return };
        // Jitter of 25% in either direction keeps members that fail together from redialing in
        // lockstep.
        let backoff = peer.backoff * 3 / 4 + self.random.below(peer.backoff / 2);
        peer.state = DialState::BackingOff { until: now + backoff };
        peer.backoff = (peer.backoff * 2).min(BACKOFF_MAX);
    }

    /// Returns the time at which [`Self::handle_timeouts`] must be called.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let backoffs = self.persistent_peers.values().filter_map(|peer| match peer.state {
            DialState::BackingOff { until } => Some(until),
            DialState::Dialling | DialState::Connected { .. } => None,
        });
        let dials = self.attempts.values().map(|attempt| attempt.deadline);
        let handshakes = self.handshakes.values().map(|handshake| handshake.deadline);
        backoffs.chain(dials).chain(handshakes).min()
    }

    /// Fails the dials and handshakes that have timed out, and redials the
    /// peers whose backoff has expired.
    pub(super) fn handle_timeouts(&mut self, now: Time, out: &mut Vec<Action>) -> Vec<DialOutcome> {
        let mut timed_out = Vec::new();
        for (dial, Attempt { purpose, .. }) in
            self.attempts.extract_if(.., |_, attempt| attempt.deadline <= now)
        {
            out.push(Action::CancelDial(dial));
            timed_out.push((purpose, "the DNS lookup or the handshake timed out"));
        }
        for (connection, handshake) in
            self.handshakes.extract_if(.., |_, handshake| handshake.deadline <= now)
        {
            out.push(Action::Close(connection));
            timed_out.push((handshake.purpose, "timed out"));
        }
        let mut outcomes = Vec::new();
        for (purpose, why) in timed_out {
            let why = NoConnection::Failed(why.into());
            if let Some(outcome) = self.handle_failed_dial(now, purpose, why, out) {
                outcomes.push(outcome);
            }
        }

        let is_due = |state| matches!(state, DialState::BackingOff { until } if until <= now);
        let due = self
            .persistent_peers
            .iter()
            .filter(|(_, peer)| is_due(peer.state))
            .map(|(number, _)| *number);
        for number in due.collect::<Vec<_>>() {
            self.dial(now, DialPurpose::Persistent(number), out);
        }
        outcomes
    }
}

#[cfg(test)]
mod tests;
