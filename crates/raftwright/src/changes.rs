//! Streams of what a node knows about its cluster.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use raftwright_protocol::{Address, KnownMember, MembershipState, Term};
use tokio::sync::mpsc;

/// Role of a node, and the leader that it knows.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leadership {
    /// This node leads.
    Leader {
        /// Its term.
        term: Term,
    },
    /// Another member leads.
    Follower {
        /// Address of the leader. It is `None` if this node has not yet received the configuration that added the
        /// leader, which can happen while it catches up.
        leader: Option<Address>,
        /// Its term.
        term: Term,
    },
    /// No leader is known.
    Unknown,
}

/// The members of a cluster as a node knows them, and whether it is one of them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// State of this node. A removed node runs on, so that it can be added again.
    pub state: MembershipState,
    /// Voters and learners of the last configuration that this node has applied; empty if it is no member. A node
    /// that catches up goes through earlier configurations, in which it may be missing itself.
    pub members: Vec<KnownMember>,
}

/// Changes of a value of a node, in order. The first one is the value at the call that returned this stream, or later
/// when the node begins to listen. Changes are kept until they are read.
///
/// It is a [`Stream`] that ends with the node. [`Self::next`] reads it without any other crate.
#[derive(Debug)]
pub struct Changes<T>(pub(crate) mpsc::UnboundedReceiver<T>);

impl<T> Changes<T> {
    /// Waits for the next change. Returns `None` when the node has ended.
    pub async fn next(&mut self) -> Option<T> {
        self.0.recv().await
    }
}

impl<T> Stream for Changes<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.poll_recv(context)
    }
}

/// A value, and the streams that are told of its changes.
#[derive(Debug)]
pub(crate) struct Watched<T> {
    /// `None` before the first run of the server.
    value: Option<T>,
    subscribers: Vec<mpsc::UnboundedSender<T>>,
}

impl<T: Clone + PartialEq> Watched<T> {
    pub(crate) const fn new() -> Self {
        Self { value: None, subscribers: Vec::new() }
    }

    pub(crate) fn set(&mut self, value: T) {
        if self.value.as_ref() != Some(&value) {
            self.subscribers.retain(|subscriber| subscriber.send(value.clone()).is_ok());
            self.value = Some(value);
        }
    }

    /// Sends the value, and each change from now on.
    pub(crate) fn subscribe(&mut self, subscriber: mpsc::UnboundedSender<T>) {
        // Remove dropped streams, which would otherwise pile up while the value does not change.
        self.subscribers.retain(|subscriber| !subscriber.is_closed());
        if self.value.clone().is_none_or(|value| subscriber.send(value).is_ok()) {
            self.subscribers.push(subscriber);
        }
    }
}
