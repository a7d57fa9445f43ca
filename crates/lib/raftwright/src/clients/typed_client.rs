//! [`TypedClient`], a remote client that encodes and decodes the types of one state machine.

use std::io;
use std::marker::PhantomData;

use raftwright_protocol::client_core::Op;
use raftwright_protocol::{Address, Consistency, IdempotencyKey, Request};
use raftwright_replica::{Codec, Queries, StateMachine};

use crate::clients::encoding::{take_answer, take_response};
use crate::clients::pending::Pending;
use crate::clients::remote_client::{Client, ClientOptions};

/// A [`Client`] that uses the command, response and query types of the state machine `M` instead of
/// raw bytes. Servers that run a different state machine reject it.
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
    /// Fails if the operating system cannot create a thread.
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
    /// [`ClientError::outcome`](crate::ClientError::outcome) tells you whether the command may have
    /// been applied.
    pub fn write(&self, command: M::Command) -> Pending<M::Response> {
        self.submit_encoded(M::Codec::encode(&command), Op::Write, take_response::<M>)
    }

    /// Sends a command with an idempotency key, like
    /// [`Node::write_idempotent`](crate::Node::write_idempotent).
    ///
    /// # Errors
    /// Returns the same errors as [`Node::write_idempotent`](crate::Node::write_idempotent).
    pub fn write_idempotent(
        &self,
        key: IdempotencyKey,
        command: M::Command,
    ) -> Pending<M::Response> {
        let to_op = |bytes| Op::KeyedWrite(key, bytes);
        self.submit_encoded(M::Codec::encode(&command), to_op, take_response::<M>)
    }

    /// Sends a query to any member. An encoded query is limited to 64 KiB.
    ///
    /// # Errors
    /// Fails if the timeout expires, the user is not allowed to run the query, the member does not
    /// recognize the query, or the query or its result cannot be encoded.
    pub fn query(&self, consistency: Consistency, query: M::Query) -> Pending<M::Answer>
    where
        M: Queries,
        M::Codec: Codec<M::Query> + Codec<M::Answer>,
    {
        let to_op = |query| Op::Send(Request::Read { query, consistency, wait: None });
        self.submit_encoded(M::Codec::encode(&query), to_op, take_answer::<M::Codec, _>)
    }
}
