//! A client with the types of one state machine.

use std::io;
use std::marker::PhantomData;

use raftwright_protocol::{Address, Consistency, IdempotencyKey, Request};
use raftwright_server::{Codec, Queries, StateMachine};

use crate::clients::encoding::{invalid_request, take_answer, take_response};
use crate::clients::pending::Pending;
use crate::clients::remote_client::{Client, ClientOptions};

/// A [`Client`] that takes the commands and queries of `M`, and returns its responses and answers. Servers of another
/// state machine refuse it.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("TypedClient")]
pub struct TypedClient<M> {
    #[deref]
    client: Client,
    machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> TypedClient<M> {
    /// Creates a client like [`Client::new`].
    ///
    /// # Errors
    /// The operating system cannot provide another thread.
    pub fn new(
        endpoints: impl IntoIterator<Item = Address>,
        options: ClientOptions,
    ) -> io::Result<Self> {
        let options = ClientOptions { state_machine: Some(M::NAME), ..options };
        Ok(Self { client: Client::new(endpoints, options)?, machine: PhantomData })
    }

    /// Sends a command like [`Node::write`](crate::Node::write).
    ///
    /// # Errors
    /// [`ClientError::outcome`](crate::ClientError::outcome) says if the command may have been applied.
    pub fn write(&self, command: M::Command) -> Pending<M::Response> {
        self.submit_command(&command, take_response)
    }

    /// Sends a command with an idempotency key, like [`Node::write_idempotent`](crate::Node::write_idempotent).
    ///
    /// # Errors
    /// The same as for [`Node::write_idempotent`](crate::Node::write_idempotent).
    pub fn write_idempotent(
        &self,
        key: IdempotencyKey,
        command: M::Command,
    ) -> Pending<M::Response> {
        self.submit_keyed_command(key, &command, take_response)
    }

    /// Sends a query to any member. Its encoding may have 64 KiB.
    ///
    /// # Errors
    /// The time limit has passed, the user may not ask this query, the member does not know it, or the query or its answer
    /// cannot be encoded.
    pub fn query(&self, consistency: Consistency, query: M::Query) -> Pending<M::Answer>
    where
        M: Queries,
    {
        match query.encode() {
            Ok(query) => self.send(Request::Read { query, consistency, wait: None }, take_answer),
            Err(error) => Pending::failed(invalid_request(error)),
        }
    }
}
