//! Detects two processes that use the same member identity, by binding each peer connection to one
//! *boot* of that peer.
//!
//! If a data directory is copied and both copies are started, two processes claim to be the same
//! member, and that member could vote twice in one term. To tell such processes apart, each
//! handshake carries a [`Boot`], which identifies one startup of a process. It has three parts: the
//! *incarnation* identifies the data directory, the *epoch* counts the startups of that directory,
//! and the *nonce* is chosen at random at each startup. A reply is valid only on the connection of
//! its request, so it always comes from the boot that received the request.
//!
//! # Example
//!
//! With an election timeout of 1000 ms, this member is connected to `n2` at epoch 4. A new
//! connection arrives from `n2` with epoch 5.
//!
//! 1. The new connection is put on hold, and the old connections are pinged.
//! 2. If no pong arrives within 500 ms (half an election timeout), `n2` has simply restarted. The
//!    old connections are closed, and the new connection is accepted.
//! 3. If a pong arrives, both processes are running. Both are rejected, each with an error that
//!    identifies the other process, until one of them has sent no hello for 3000 ms.
//!
//! # Other cases
//!
//! - A lower epoch than the last known one comes from an older copy of the directory, and is always
//!   rejected.
//! - The same epoch with a different nonce comes from a copy that has been started as often as the
//!   original. If the known boot is still running, both processes are rejected, because different
//!   peers could otherwise accept different processes. If the known boot is not running, only the
//!   copy is rejected.
//! - A copy that has been started more often than the original is rejected before it reaches this
//!   module, by [`raftwright_protocol::earlier_starts`].
//!
//! This module does no I/O. Its inputs are validated hellos, pongs, closed connections and the
//! time, and it returns [`Output`]s. The caller must persist the last known boot of each peer (see
//! [`Output::TableChanged`]).

use std::collections::BTreeMap;

use raftwright_core::{Direction, NodeId, Time};
use raftwright_protocol::hello::Boot;
use raftwright_protocol::refused::HelloReason;

/// Identifies a connection. The caller assigns the IDs and never reuses them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// An action that the caller of [`ConnectionBindings`] must execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Start accepting messages on this connection.
    Accept(ConnectionId),
    /// Send the reason for the rejection, then close the connection.
    Refuse(ConnectionId, HelloReason),
    /// Send a ping with this nonce.
    Ping(ConnectionId, u64),
    /// Close a previously accepted connection, because the peer has reconnected or restarted.
    Close(ConnectionId),
    /// Persist [`ConnectionBindings::last_starts`], which has changed.
    TableChanged,
}

/// Binds the connections of each peer to one boot of that peer, in order to detect two processes
/// with the same identity.
#[derive(Debug)]
pub struct ConnectionBindings {
    peers: BTreeMap<NodeId, Peer>,
    /// How long to wait for a pong on an old connection, in milliseconds. This is half an election
    /// timeout.
    pong_timeout: u64,
    /// If one of two duplicate processes sends no hello for this many milliseconds, it is assumed
    /// to have exited. A running process redials about once per second after a rejection.
    duplicate_timeout: u64,
    /// Nonce of the last ping.
    pings: u64,
}

/// The last known boot of a peer, and the connections that are bound to that boot.
#[derive(Debug)]
struct Peer {
    boot: Boot,
    live: BTreeMap<ConnectionId, Direction>,
    suspicion: DuplicateSuspicion,
}

/// Whether a second process may be running with a peer's identity.
#[derive(Debug)]
enum DuplicateSuspicion {
    /// No second process is suspected.
    None,
    /// A different boot has connected, with a higher or equal epoch. Its connections are on hold
    /// until the old connections respond to a ping or the deadline passes.
    Probing { newer: Boot, waiting: BTreeMap<ConnectionId, Direction>, ping: u64, deadline: Time },
    /// Both processes are running, so both are rejected. The times are those of their last hellos.
    BothRun { old_heard: Time, newer: Boot, newer_heard: Time },
}

impl ConnectionBindings {
    /// Creates the bindings from the persisted last boot of each peer. No connection is bound yet.
    /// `election_timeout` is in milliseconds.
    #[must_use]
    pub fn new(table: BTreeMap<NodeId, Boot>, election_timeout: u64) -> Self {
        let peers = table.into_iter().map(|(id, boot)| (id, Peer::new(boot))).collect();
        let duplicate_timeout = 3 * election_timeout.max(1000);
        Self { peers, pong_timeout: election_timeout / 2, duplicate_timeout, pings: 0 }
    }

    /// Returns the last known boot of each peer.
    #[must_use]
    pub fn last_starts(&self) -> BTreeMap<NodeId, Boot> {
        self.peers.iter().map(|(id, peer)| (*id, peer.boot)).collect()
    }

    /// Returns the time at which [`Self::handle_timeouts`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.peers.values().filter_map(Peer::answer_deadline).min()
    }

    /// Handles a peer's hello on a new connection. The hello must have passed all other handshake
    /// checks.
    pub fn handle_hello(
        &mut self,
        now: Time,
        connection: ConnectionId,
        direction: Direction,
        id: NodeId,
        boot: Boot,
        out: &mut Vec<Output>,
    ) {
        let pong_timeout = self.pong_timeout;
        let duplicate_timeout = self.duplicate_timeout;
        let Some(peer) = self.peers.get_mut(&id) else {
            let mut peer = Peer::new(boot);
            peer.live.insert(connection, direction);
            self.peers.insert(id, peer);
            out.extend([Output::Accept(connection), Output::TableChanged]);
            return;
        };
        if let Some(other) = peer.find_running_duplicate(now, boot, duplicate_timeout, out) {
            out.push(Output::Refuse(connection, other.duplicate()));
            return;
        }
        // `Ok(true)` means that `boot` is newer than the known boot, and `Ok(false)` that it is the
        // same.
        match peer.boot.compare_start(&boot) {
            Ok(true) | Err(HelloReason::DuplicateIdentity { .. }) if !peer.live.is_empty() => {
                self.pings += 1;
                peer.probe_known_boot(
                    boot,
                    connection,
                    direction,
                    self.pings,
                    now + pong_timeout,
                    out,
                );
            }
            Err(reason) => {
                out.push(Output::Refuse(connection, peer.replace_duplicate_reason(reason)))
            }
            Ok(false) if matches!(peer.suspicion, DuplicateSuspicion::Probing { .. }) => {
                // The known boot has just opened a connection. Like a pong, this proves that its
                // process is still running.
                out.push(Output::Refuse(connection, peer.newest_start().duplicate()));
                peer.refuse_both_processes(now, out);
            }
            Ok(false) => peer.accept_connection(connection, direction, out),
            Ok(true) => {
                peer.boot = boot;
                peer.accept_connection(connection, direction, out);
                out.push(Output::TableChanged);
            }
        }
    }

    /// Handles a pong. If it responds to the ping on a peer's old connection, the old process is
    /// still running, so both processes with that identity are rejected.
    pub fn handle_pong(
        &mut self,
        now: Time,
        connection: ConnectionId,
        nonce: u64,
        out: &mut Vec<Output>,
    ) {
        for peer in self.peers.values_mut() {
            let is_probed =
                matches!(peer.suspicion, DuplicateSuspicion::Probing { ping, .. } if ping == nonce);
            if is_probed && peer.live.contains_key(&connection) {
                peer.refuse_both_processes(now, out);
            }
        }
    }

    /// Unbinds a closed connection. If it was the last connection of a peer's known boot, no pong
    /// can arrive any more, so connections that are on hold are accepted or rejected now.
    pub fn handle_closed_connection(&mut self, connection: ConnectionId, out: &mut Vec<Output>) {
        for peer in self.peers.values_mut() {
            peer.live.remove(&connection);
            if let DuplicateSuspicion::Probing { waiting, .. } = &mut peer.suspicion {
                waiting.remove(&connection);
                if waiting.is_empty() {
                    peer.suspicion = DuplicateSuspicion::None;
                } else if peer.live.is_empty() {
                    peer.handle_missing_pong(out);
                }
            }
        }
    }

    /// Handles expired pings. If a peer did not respond in time, its old process is assumed to have
    /// exited.
    pub fn handle_timeouts(&mut self, now: Time, out: &mut Vec<Output>) {
        for peer in self.peers.values_mut() {
            if peer.answer_deadline().is_some_and(|deadline| deadline <= now) {
                peer.handle_missing_pong(out);
            }
        }
    }

    /// Forgets the last boots of former members, for which `wanted` returns `false`. Peers with
    /// open connections are kept.
    pub fn retain_peers(&mut self, wanted: impl Fn(NodeId) -> bool, out: &mut Vec<Output>) {
        let before = self.peers.len();
        self.peers.retain(|id, peer| wanted(*id) || !peer.live.is_empty());
        if self.peers.len() != before {
            out.push(Output::TableChanged);
        }
    }
}

impl Peer {
    const fn new(boot: Boot) -> Self {
        Self { boot, live: BTreeMap::new(), suspicion: DuplicateSuspicion::None }
    }

    /// Returns the deadline for a pong on the peer's old connections, if a ping is outstanding.
    const fn answer_deadline(&self) -> Option<Time> {
        match self.suspicion {
            DuplicateSuspicion::Probing { deadline, .. } => Some(deadline),
            DuplicateSuspicion::None | DuplicateSuspicion::BothRun { .. } => None,
        }
    }

    /// Returns the newest boot seen from this peer, whether or not it was accepted.
    const fn newest_start(&self) -> Boot {
        match self.suspicion {
            DuplicateSuspicion::Probing { newer, .. }
            | DuplicateSuspicion::BothRun { newer, .. } => newer,
            DuplicateSuspicion::None => self.boot,
        }
    }

    /// Handles a hello from `boot` while two duplicate processes are being rejected, and returns
    /// the boot of the other process if that process is still running.
    ///
    /// If the other process has sent no hello for `duplicate_timeout` milliseconds, it is assumed
    /// to have exited, and `boot` becomes the known boot.
    fn find_running_duplicate(
        &mut self,
        now: Time,
        boot: Boot,
        duplicate_timeout: u64,
        out: &mut Vec<Output>,
    ) -> Option<Boot> {
        let DuplicateSuspicion::BothRun { old_heard, newer, newer_heard } = &mut self.suspicion
        else {
            return None;
        };
        let (other, heard) = if boot == self.boot {
            *old_heard = now;
            (*newer, *newer_heard)
        } else if newer.compare_start(&boot).is_ok() {
            // The hello is from the newer process, which may have restarted again.
            *newer = boot;
            *newer_heard = now;
            (self.boot, *old_heard)
        } else {
            return Some(*newer);
        };
        if now - heard < duplicate_timeout {
            return Some(other);
        }
        self.suspicion = DuplicateSuspicion::None;
        if self.boot != boot {
            self.boot = boot;
            out.push(Output::TableChanged);
        }
        None
    }

    /// Turns the reason `DuplicateIdentity` into `Copied`, for use when the known boot is no longer
    /// running. Returns any other reason unchanged.
    fn replace_duplicate_reason(&self, reason: HelloReason) -> HelloReason {
        match reason {
            HelloReason::DuplicateIdentity { .. } => HelloReason::Copied { start: self.boot.epoch },
            other => other,
        }
    }

    /// Accepts a connection from the peer's known boot, and closes any earlier connection in the
    /// same direction.
    fn accept_connection(
        &mut self,
        connection: ConnectionId,
        direction: Direction,
        out: &mut Vec<Output>,
    ) {
        let replaced = self.live.extract_if(.., |_, other| *other == direction);
        out.extend(replaced.map(|(old, _)| Output::Close(old)));
        self.live.insert(connection, direction);
        out.push(Output::Accept(connection));
    }

    /// Pings the peer's old connections to find out whether the known boot is still running. The
    /// new connection is put on hold until the result is known.
    fn probe_known_boot(
        &mut self,
        boot: Boot,
        connection: ConnectionId,
        direction: Direction,
        ping: u64,
        deadline: Time,
        out: &mut Vec<Output>,
    ) {
        if let DuplicateSuspicion::Probing { newer, waiting, .. } = &mut self.suspicion {
            match newer.compare_start(&boot) {
                Ok(false) => {
                    waiting.insert(connection, direction);
                    return;
                }
                Err(reason) => {
                    out.push(Output::Refuse(connection, reason));
                    return;
                }
                // `boot` is newer than the boot that is on hold, so the connections on hold belong
                // to a process that has exited.
                Ok(true) => {
                    let reason = HelloReason::EpochRegressed { known: boot.epoch };
                    out.extend(waiting.keys().map(|id| Output::Refuse(*id, reason.clone())));
                }
            }
        }
        out.extend(self.live.keys().map(|id| Output::Ping(*id, ping)));
        let waiting = BTreeMap::from([(connection, direction)]);
        self.suspicion = DuplicateSuspicion::Probing { newer: boot, waiting, ping, deadline };
    }

    /// Resolves the connections on hold after the known boot failed to respond to a ping. If their
    /// boot is newer, it replaces the known boot. Otherwise they are rejected.
    fn handle_missing_pong(&mut self, out: &mut Vec<Output>) {
        let DuplicateSuspicion::Probing { newer, waiting, .. } =
            std::mem::replace(&mut self.suspicion, DuplicateSuspicion::None)
        else {
            return;
        };
        if let Err(reason) = self.boot.compare_start(&newer) {
            let reason = self.replace_duplicate_reason(reason);
            out.extend(waiting.into_keys().map(|id| Output::Refuse(id, reason.clone())));
            return;
        }
        out.extend(std::mem::take(&mut self.live).into_keys().map(Output::Close));
        self.boot = newer;
        for (connection, direction) in waiting {
            self.accept_connection(connection, direction, out);
        }
        out.push(Output::TableChanged);
    }

    /// Rejects the connections of both processes that are running with this peer's identity.
    fn refuse_both_processes(&mut self, now: Time, out: &mut Vec<Output>) {
        let newer = self.newest_start();
        if let DuplicateSuspicion::Probing { waiting, .. } = &self.suspicion {
            out.extend(waiting.keys().map(|id| Output::Refuse(*id, self.boot.duplicate())));
        }
        let live = std::mem::take(&mut self.live);
        out.extend(live.into_keys().map(|id| Output::Refuse(id, newer.duplicate())));
        self.suspicion = DuplicateSuspicion::BothRun { old_heard: now, newer, newer_heard: now };
    }
}
