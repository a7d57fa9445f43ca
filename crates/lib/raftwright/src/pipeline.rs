//! [`Pipeline`], which sends many writes at once and keeps their order.

use raftwright_protocol::client_core::{self, Op, OpId, PipelinePlace};

use crate::batch::next_id;
use crate::clients::encoding::{not_encoded, take_response};
use crate::{Codec, Node, Pending, StateMachine};

/// A sequence of writes that are applied in the order in which they were submitted, without waiting
/// for each other. See [`Node::pipeline`].
#[derive(derive_more::Debug)]
#[debug("Pipeline")]
pub struct Pipeline<M> {
    node: Node<M>,
    pipeline: client_core::Pipeline,
    last: Option<OpId>,
}

impl<M: StateMachine> Node<M> {
    /// Returns a new pipeline, whose writes keep their order even across retries and leader changes.
    ///
    /// ```no_run
    /// # async fn import<S>(node: raftwright::Node<S>) -> Result<(), raftwright::ClientError>
    /// # where S: raftwright::State<Command = u64> {
    /// let mut pipeline = node.pipeline();
    /// let writes: Vec<_> = (1..=1000).map(|number| pipeline.write(number)).collect();
    /// for write in writes {
    ///     write.await?;
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn pipeline(&self) -> Pipeline<M> {
        let node = self.clone().applying_locally();
        Pipeline { node, pipeline: client_core::Pipeline::default(), last: None }
    }
}

impl<M: StateMachine> Pipeline<M> {
    /// Submits a command like [`Node::write`]. It is applied only after all earlier commands of this
    /// pipeline have been applied. A command that `apply` refuses in its response counts as applied.
    ///
    /// Up to 1,024 writes and 8 MiB are in flight, and further writes wait in memory. The timeout of a
    /// write begins with this call.
    ///
    /// # Errors
    /// Returns the same errors as [`Node::write`]. Once a write has failed, the pipeline sends no later
    /// ones, so that none is skipped. Those that were already in flight may have an unknown outcome.
    /// Find out with [`Admin::result`](crate::Admin::result), and continue with a new pipeline.
    pub fn write(&mut self, command: M::Command) -> Pending<M::Response> {
        let id = next_id();
        let place =
            PipelinePlace { pipeline: self.pipeline.clone(), previous: self.last.replace(id) };
        match M::Codec::encode(&command) {
            Ok(bytes) => {
                self.node.submit_as(id, Op::PipelinedWrite(place, bytes), take_response::<M>)
            }
            Err(error) => {
                self.pipeline.break_at(id);
                not_encoded(error)
            }
        }
    }
}
