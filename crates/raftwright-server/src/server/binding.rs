//! Binding of a peer's connections to one start of that peer.
//!
//! A connection is bound to (node id, incarnation, boot epoch). A reply is only valid on the connection of its
//! request. When a peer connects with a new epoch, its old connections are pinged. If one answers within half an
//! election timeout, two processes run with the same identity, on copies of one data directory. Both are refused,
//! with an error that names the other, until one of them ends. If no old connection answers, the old process is gone:
//! its connections are closed, and the new one is accepted. An epoch below the last one seen belongs to an older
//! copy, and is always refused.
//!
//! The same epoch with another nonce is not a restart, but a copy of the directory that was started equally often. If
//! the known start still runs, both are refused. Otherwise each process could be accepted by different peers, and the
//! member could vote twice in a term. If the known start does not run, only the copy is refused.
//!
//! A copy that was started more often than the known start is refused earlier, by
//! [`raftwright_protocol::earlier_starts`].
//!
//! Sans-I/O: checked hellos, pongs, ends of connections and time go in; actions for the connections
//! come out. The caller must store the table of last starts: see [`Output::TableChanged`].

use std::collections::BTreeMap;

use raftwright_core::{Direction, NodeId, Time};
use raftwright_protocol::hello::Boot;
use raftwright_protocol::refused::HelloReason;

/// Id of a connection, assigned by the caller. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConnectionId(pub u64);

/// An action that the caller of [`ConnectionBindings`] must carry out, such as to accept or refuse
/// a peer's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Accept the connection for messages.
    Accept(ConnectionId),
    /// Send the reason, then close the connection.
    Refuse(ConnectionId, HelloReason),
    /// Send a ping with this nonce.
    Ping(ConnectionId, u64),
    /// Close a connection that was accepted earlier: the peer has a newer connection or a newer
    /// start.
    Close(ConnectionId),
    /// Make the changed table of last starts durable.
    TableChanged,
}

/// Binds the connections of each peer to one start of that peer's process, so that two processes
/// with the same identity are detected.
#[derive(Debug)]
pub struct ConnectionBindings {
    peers: BTreeMap<NodeId, Peer>,
    /// Milliseconds in which an old connection must answer a ping: half an election timeout.
    time_limit: u64,
    /// Milliseconds without a hello after which one of two processes with the same identity has
    /// ended. A refused dialler tries again every second.
    silence: u64,
    /// Nonce of the last ping.
    pings: u64,
}

/// The known start of one peer, with the connections that are bound to it.
#[derive(Debug)]
struct Peer {
    boot: Boot,
    live: BTreeMap<ConnectionId, Direction>,
    doubt: DuplicateSuspicion,
}

/// Suspicion that a second process runs with the peer's identity.
#[derive(Debug)]
enum DuplicateSuspicion {
    /// There is no second process.
    None,
    /// Another start, newer or with the same epoch, has connected. The old connections were pinged.
    Asked { newer: Boot, waiting: BTreeMap<ConnectionId, Direction>, ping: u64, deadline: Time },
    /// Both processes run, and both are refused.
    BothRun { old_heard: Time, newer: Boot, newer_heard: Time },
}

impl ConnectionBindings {
    /// Creates the bindings from the stored table of the peers' last starts. No connection is bound
    /// yet.
    #[must_use]
    pub fn new(table: BTreeMap<NodeId, Boot>, election_timeout: u64) -> Self {
        let peers = table.into_iter().map(|(id, boot)| (id, Peer::new(boot))).collect();
        let silence = 3 * election_timeout.max(1000);
        Self { peers, time_limit: election_timeout / 2, silence, pings: 0 }
    }

    /// Returns the last start of each peer.
    #[must_use]
    pub fn last_starts(&self) -> BTreeMap<NodeId, Boot> {
        self.peers.iter().map(|(id, peer)| (*id, peer.boot)).collect()
    }

    /// Returns the time at which [`Self::handle_timeouts`] must be called.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.peers.values().filter_map(Peer::answer_deadline).min()
    }

    /// Handles the hello of a peer on a new connection, after all other checks have passed.
    pub fn handle_hello(
        &mut self,
        now: Time,
        connection: ConnectionId,
        direction: Direction,
        id: NodeId,
        boot: Boot,
        out: &mut Vec<Output>,
    ) {
        let time_limit = self.time_limit;
        let silence = self.silence;
        let Some(peer) = self.peers.get_mut(&id) else {
            let mut peer = Peer::new(boot);
            peer.live.insert(connection, direction);
            self.peers.insert(id, peer);
            out.extend([Output::Accept(connection), Output::TableChanged]);
            return;
        };
        if let Some(other) = peer.find_running_duplicate(now, boot, silence, out) {
            out.push(Output::Refuse(connection, other.duplicate()));
            return;
        }
        match peer.boot.compare_start(&boot) {
            Ok(true) | Err(HelloReason::DuplicateIdentity { .. }) if !peer.live.is_empty() => {
                self.pings += 1;
                peer.ask(boot, connection, direction, self.pings, now + time_limit, out);
            }
            Err(reason) => {
                out.push(Output::Refuse(connection, peer.replace_duplicate_reason(reason)))
            }
            Ok(false) if matches!(peer.doubt, DuplicateSuspicion::Asked { .. }) => {
                // The old start has just dialled, so it still runs, as if it had answered the ping.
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

    /// Handles a peer's answer to a ping on its old connection: the old process still runs, so both
    /// processes with this identity are refused.
    pub fn handle_pong(
        &mut self,
        now: Time,
        connection: ConnectionId,
        nonce: u64,
        out: &mut Vec<Output>,
    ) {
        for peer in self.peers.values_mut() {
            let asked =
                matches!(peer.doubt, DuplicateSuspicion::Asked { ping, .. } if ping == nonce);
            if asked && peer.live.contains_key(&connection) {
                peer.refuse_both_processes(now, out);
            }
        }
    }

    /// Removes a closed connection from the bindings. If it was the last one of a peer's old start,
    /// the start that waits is accepted or refused.
    pub fn handle_closed_connection(&mut self, connection: ConnectionId, out: &mut Vec<Output>) {
        for peer in self.peers.values_mut() {
            peer.live.remove(&connection);
            if let DuplicateSuspicion::Asked { waiting, .. } = &mut peer.doubt {
                waiting.remove(&connection);
                if waiting.is_empty() {
                    peer.doubt = DuplicateSuspicion::None;
                } else if peer.live.is_empty() {
                    peer.handle_missing_pong(out);
                }
            }
        }
    }

    /// Ends the waits for pongs whose time is over: the old process of such a peer counts as gone.
    pub fn handle_timeouts(&mut self, now: Time, out: &mut Vec<Output>) {
        for peer in self.peers.values_mut() {
            if peer.answer_deadline().is_some_and(|deadline| deadline <= now) {
                peer.handle_missing_pong(out);
            }
        }
    }

    /// Removes the peers that are not `wanted` from the table of last starts, because they are no
    /// members any more. Peers with open connections stay.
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
        Self { boot, live: BTreeMap::new(), doubt: DuplicateSuspicion::None }
    }

    /// Returns the time by which the peer's old connections must answer a ping.
    const fn answer_deadline(&self) -> Option<Time> {
        match self.doubt {
            DuplicateSuspicion::Asked { deadline, .. } => Some(deadline),
            DuplicateSuspicion::None | DuplicateSuspicion::BothRun { .. } => None,
        }
    }

    /// Returns the newest start of the peer's process that was seen, accepted or not.
    const fn newest_start(&self) -> Boot {
        match self.doubt {
            DuplicateSuspicion::Asked { newer, .. } | DuplicateSuspicion::BothRun { newer, .. } => {
                newer
            }
            DuplicateSuspicion::None => self.boot,
        }
    }

    /// Handles a hello from `boot` while two processes with the same identity are refused. Returns the other process
    /// if it still runs. If the other process has sent no hello for `silence` milliseconds, it counts as ended, and
    /// `boot` becomes the known start.
    fn find_running_duplicate(
        &mut self,
        now: Time,
        boot: Boot,
        silence: u64,
        out: &mut Vec<Output>,
    ) -> Option<Boot> {
        let DuplicateSuspicion::BothRun { old_heard, newer, newer_heard } = &mut self.doubt else {
            return None;
        };
        let (other, heard) = if boot == self.boot {
            *old_heard = now;
            (*newer, *newer_heard)
        } else if newer.compare_start(&boot).is_ok() {
            // `boot` is the newer start, or newer still.
            *newer = boot;
            *newer_heard = now;
            (self.boot, *old_heard)
        } else {
            return Some(*newer);
        };
        if now - heard < silence {
            return Some(other);
        }
        self.doubt = DuplicateSuspicion::None;
        if std::mem::replace(&mut self.boot, boot) != boot {
            out.push(Output::TableChanged);
        }
        None
    }

    /// Replaces the reason `DuplicateIdentity` by `Copied`, because the known start does not run
    /// any more. Returns any other reason unchanged.
    fn replace_duplicate_reason(&self, reason: HelloReason) -> HelloReason {
        match reason {
            HelloReason::DuplicateIdentity { .. } => HelloReason::Copied { start: self.boot.epoch },
            other => other,
        }
    }

    /// Accepts a connection from the known start of a peer. It replaces an earlier one of the same
    /// direction.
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

    /// Pings the peer's old connections to learn if the known start still runs. The new connection waits for the
    /// result.
    fn ask(
        &mut self,
        boot: Boot,
        connection: ConnectionId,
        direction: Direction,
        ping: u64,
        deadline: Time,
        out: &mut Vec<Output>,
    ) {
        if let DuplicateSuspicion::Asked { newer, waiting, .. } = &mut self.doubt {
            match newer.compare_start(&boot) {
                Ok(false) => {
                    waiting.insert(connection, direction);
                    return;
                }
                Err(reason) => {
                    out.push(Output::Refuse(connection, reason));
                    return;
                }
                // This start is newer than the waiting one, so the waiting connections belong to a process that is
                // gone.
                Ok(true) => {
                    let reason = HelloReason::EpochRegressed { known: boot.epoch };
                    out.extend(waiting.keys().map(|id| Output::Refuse(*id, reason.clone())));
                }
            }
        }
        out.extend(self.live.keys().map(|id| Output::Ping(*id, ping)));
        let waiting = BTreeMap::from([(connection, direction)]);
        self.doubt = DuplicateSuspicion::Asked { newer: boot, waiting, ping, deadline };
    }

    /// Decides about a peer's other start after the old one did not answer a ping. A newer start
    /// replaces the old one; any other is refused.
    fn handle_missing_pong(&mut self, out: &mut Vec<Output>) {
        let DuplicateSuspicion::Asked { newer, waiting, .. } =
            std::mem::replace(&mut self.doubt, DuplicateSuspicion::None)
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

    /// Refuses the connections of both processes that run with the same identity.
    fn refuse_both_processes(&mut self, now: Time, out: &mut Vec<Output>) {
        let newer = self.newest_start();
        if let DuplicateSuspicion::Asked { waiting, .. } = &self.doubt {
            out.extend(waiting.keys().map(|id| Output::Refuse(*id, self.boot.duplicate())));
        }
        let live = std::mem::take(&mut self.live);
        out.extend(live.into_keys().map(|id| Output::Refuse(id, newer.duplicate())));
        self.doubt = DuplicateSuspicion::BothRun { old_heard: now, newer, newer_heard: now };
    }
}
