//! Encodes typed commands and decodes their responses.
//!
//! Each codec error is converted into a [`ClientError`] whose outcome tells the caller whether the
//! command was applied.

use bytes::Bytes;
use raftwright_protocol::client_core::{ClientError, Op, Success};
use raftwright_protocol::{Answer, Outcome, Reason};
use raftwright_replica::{Codec, CodecError, StateMachine, decode_response};

use super::admin::Admin;
use super::pending::{Pending, unexpected_answer};

impl Admin {
    /// Submits the operation that `to_op` makes of an encoded command or query. A value that could not
    /// be encoded is not sent.
    pub(crate) fn submit_encoded<T>(
        &self,
        encoded: Result<Bytes, CodecError>,
        to_op: impl FnOnce(Bytes) -> Op,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        match encoded {
            Ok(bytes) => self.submit(to_op(bytes), take),
            Err(error) => not_encoded(error),
        }
    }
}

/// Returns the failed operation for a command or query that could not be encoded.
pub(crate) fn not_encoded<T>(error: CodecError) -> Pending<T> {
    let reason = Reason::Invalid(error.to_string());
    Pending::failed(ClientError::rejected(reason).with_source(error))
}

/// Extracts the state machine's response from the reply to a write, and decodes it.
pub(crate) fn take_response<M: StateMachine>(success: Success) -> Result<M::Response, ClientError> {
    let Answer::Written { response, .. } = success.answer else { return Err(unexpected_answer()) };
    response_of_applied::<M::Codec, _>(&response)
}

/// Decodes the response of a command that has been applied. An error has the outcome
/// [`Outcome::Applied`].
pub(super) fn response_of_applied<C: Codec<T>, T>(response: &Bytes) -> Result<T, ClientError> {
    decode_response::<C, T>(response).map_err(|error| {
        let what = format!("the command took effect, but its response is unavailable: {error}");
        ClientError::new(Outcome::Applied, None, what).with_source(error)
    })
}

/// Extracts the result from the reply to a query, and decodes it.
pub(super) fn take_answer<C: Codec<T>, T>(success: Success) -> Result<T, ClientError> {
    let Answer::Read(answer) = success.answer else { return Err(unexpected_answer()) };
    decode_response::<C, T>(&answer.response).map_err(|error| {
        let what = format!("the result of the query is unavailable: {error}");
        ClientError::new(Outcome::NotApplied, None, what).with_source(error)
    })
}
