//! Streams that notify the application of leadership and membership changes.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_core::Stream;
use raftwright_protocol::{Address, KnownMember, MembershipState, Term};
use tokio::sync::mpsc;

/// A node's current role, and the leader that it knows of. See
/// [`Node::leadership`](crate::Node::leadership).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Leadership {
    /// This node is the leader.
    Leader {
        /// The term in which this node is the leader.
        term: Term,
    },
    /// Another member is the leader.
    Follower {
        /// The leader's address. This is `None` if the node has not yet received the configuration
        /// that added the leader, which can happen while the node catches up.
        leader: Option<Address>,
        /// The leader's term.
        term: Term,
    },
    /// No leader is known.
    Unknown,
}

/// The members of the cluster as seen by one node, and whether that node is a member itself. See
/// [`Node::membership`](crate::Node::membership).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// This node's own membership state. A removed node keeps running, so that it can be added
    /// again.
    pub state: MembershipState,
    /// The voters and learners in the latest configuration that this node has applied. The list is
    /// empty if the node is not a member.
    ///
    /// A node that is catching up applies older configurations first, and those may not include the
    /// node itself.
    pub members: Vec<KnownMember>,
}

/// An ordered stream of changes to a node's [`Leadership`] or [`Membership`].
///
/// The first item is the current value. If the node is not listening yet, that item arrives when it
/// starts to listen. Changes are buffered without limit until you read them, and the stream ends
/// when the node stops.
///
/// This type implements [`Stream`]. You can also read it with [`Self::next`], which needs no
/// additional crate.
#[derive(Debug)]
pub struct Changes<T>(pub(crate) mpsc::UnboundedReceiver<T>);

impl<T> Changes<T> {
    /// Waits for the next change. Returns `None` after the node has stopped.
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

/// A value, and the subscribers that are notified when it changes.
#[derive(Debug)]
pub(crate) struct Watched<T> {
    /// The current value, or `None` until the server first runs.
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

    /// Sends the current value to `subscriber`, followed by every later change.
    pub(crate) fn subscribe(&mut self, subscriber: mpsc::UnboundedSender<T>) {
        // Remove dropped streams, which would otherwise pile up while the value does not change.
        self.subscribers.retain(|subscriber| !subscriber.is_closed());
        if let Some(value) = &self.value
            && subscriber.send(value.clone()).is_err()
        {
            return;
        }
        self.subscribers.push(subscriber);
    }
}
