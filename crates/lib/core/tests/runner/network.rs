//! The simulated network of a golden script: messages in flight, connections and partitions.

use std::collections::BTreeSet;

use raftwright_core::{Message, NodeId};

/// A message in flight.
#[derive(Clone, Debug)]
pub(crate) struct Envelope {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) message: Message,
    /// The payloads of the entries in an `AppendEntries` message.
    pub(crate) payloads: Vec<u64>,
}

impl Envelope {
    /// Returns the connection that carries the message, as `(dialer, listener)`. A response uses
    /// the connection of its request.
    pub(crate) const fn connection(&self) -> (NodeId, NodeId) {
        if self.message.is_response() { (self.to, self.from) } else { (self.from, self.to) }
    }
}

/// All messages in flight, oldest first, with the state of the connections.
#[derive(Default)]
pub(crate) struct Network {
    pub(crate) flight: Vec<Envelope>,
    /// The open connections, as `(dialer, listener)`.
    pub(crate) up: BTreeSet<(NodeId, NodeId)>,
    /// The `(from, to)` pairs whose messages are silently dropped while the connection stays open.
    pub(crate) cut: BTreeSet<(NodeId, NodeId)>,
}

impl Network {
    /// Returns true if the message can arrive.
    pub(crate) fn carries(&self, envelope: &Envelope) -> bool {
        self.up.contains(&envelope.connection())
            && !self.cut.contains(&(envelope.from, envelope.to))
    }

    /// Sends a message. Returns false if it is lost.
    pub(crate) fn send(&mut self, envelope: Envelope) -> bool {
        let carried = self.carries(&envelope);
        if carried {
            self.flight.push(envelope);
        }
        carried
    }

    /// Closes a connection. Its messages in flight are lost.
    pub(crate) fn close(&mut self, dialler: NodeId, peer: NodeId) -> bool {
        self.flight.retain(|envelope| envelope.connection() != (dialler, peer));
        self.up.remove(&(dialler, peer))
    }

    /// Drops all messages from `from` to `to`, including those already in flight.
    pub(crate) fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cut.insert((from, to));
        self.flight.retain(|envelope| (envelope.from, envelope.to) != (from, to));
    }
}
