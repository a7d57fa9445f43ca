//! [`Feed`], which delivers the commands that a node applies to the application.
//!
//! The node keeps its recent commands in one shared buffer, and a feed is only a position in it. A slow
//! subscriber therefore neither delays the node nor uses more memory. It finds a gap instead.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_core::Stream;
use raftwright_replica::{AppliedCommand, StateView, decode_response};
use tokio::sync::watch;

use crate::runtime::node_threads::End;
use crate::{Codec, Entry, Gap, Index, Node, StateMachine};

/// A command that has been applied, and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applied<C, R> {
    /// The entry as `apply` saw it. Pass `entry.id.index` to [`Node::feed`] to resume after it.
    pub entry: Entry<C>,
    /// What `apply` returned, or `None` if that could not be encoded.
    pub response: Option<R>,
}

/// What a [`Feed`] delivers.
type Item<M> = Result<Applied<<M as StateMachine>::Command, <M as StateMachine>::Response>, Gap>;

/// The commands that a node applies, in log order. See [`Node::feed`].
///
/// This type implements [`Stream`]. You can also read it with [`Self::next`], which needs no
/// additional crate. It does not keep the node running.
#[derive(derive_more::Debug)]
#[debug("Feed {{ after: {after:?}, .. }}")]
pub struct Feed<M> {
    state: StateView<M>,
    /// The index of the last command or gap that was delivered.
    after: Index,
    /// The next commands.
    batch: VecDeque<AppliedCommand>,
    applied: watch::Receiver<u64>,
    end: watch::Receiver<End>,
    /// Completes when the node has applied more entries or has stopped.
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl<M: StateMachine> Node<M> {
    /// Returns the commands that this node applies after the index `after`, with their responses.
    ///
    /// Each command appears once, however often its write was retried, and at the same index on every
    /// member. A subscriber can therefore store the index, and resume on any member. To start from the
    /// current state, take the index from [`Self::read_with_index`]. Changes that
    /// [`wake`](crate::State::wake) makes are not commands, and do not appear.
    ///
    /// The node keeps only its [most recent commands](crate::Builder::feed_bytes). They survive a
    /// [graceful shutdown](Self::shutdown), but a crash may leave only those after the last snapshot. If
    /// the node lacks the next command, the feed delivers a [`Gap`] and continues after it. Read the state
    /// again to make up for the missing commands.
    ///
    /// An index belongs to one cluster. After a restore from a backup, start again with a read.
    #[must_use]
    pub fn feed(&self, after: Index) -> Feed<M> {
        Feed {
            state: self.state.clone(),
            after,
            batch: VecDeque::new(),
            applied: self.shared.observed.applied.subscribe(),
            end: self.shared.end.clone(),
            waiting: None,
        }
    }
}

impl<M: StateMachine> Feed<M> {
    /// Waits for the next command or gap. Returns `None` after the node has stopped and all commands
    /// that it has applied were delivered. Canceling the call loses nothing.
    pub async fn next(&mut self) -> Option<Item<M>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    fn decode(&mut self, command: &AppliedCommand) -> Item<M> {
        let AppliedCommand { entry, response, .. } = command;
        let after = std::mem::replace(&mut self.after, entry.id.index);
        // An earlier release may have applied a command that this release cannot decode.
        let command = M::Codec::decode(&entry.command).or(Err(Gap::new(after, self.after)))?;
        // The writer of the command has received the error.
        let response = decode_response::<M::Codec, _>(response).ok();
        Ok(Applied { entry: entry.with(command), response })
    }
}

impl<M: StateMachine> Stream for Feed<M> {
    type Item = Item<M>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(command) = self.batch.pop_front() {
                return Poll::Ready(Some(self.decode(&command)));
            }
            if let Some(waiting) = &mut self.waiting {
                ready!(waiting.as_mut().poll(context));
                self.waiting = None;
            }

            // Look at these first, so that no command can arrive unnoticed.
            let (seen, has_ended) = (*self.applied.borrow(), self.end.borrow().is_some());
            match self.state.commands_after(self.after) {
                Err(gap) => {
                    self.after = gap.through;
                    return Poll::Ready(Some(Err(gap)));
                }
                Ok(batch) if !batch.is_empty() => self.batch = batch.into(),
                Ok(_) if has_ended => return Poll::Ready(None),
                Ok(_) => {
                    let (mut applied, mut end) = (self.applied.clone(), self.end.clone());
                    self.waiting = Some(Box::pin(async move {
                        tokio::select! {
                            Ok(_) = applied.wait_for(|index| *index != seen) => {}
                            _ = end.wait_for(Option::is_some) => {}
                        }
                    }));
                }
            }
        }
    }
}
