//! Encodes typed commands and decodes their responses.
//!
//! Each codec error is converted into a [`ClientError`] whose outcome tells the caller whether the
//! command was applied.

use bytes::Bytes;
use raftwright_protocol::client_core::{ClientError, Op, Success};
use raftwright_protocol::{Answer, IdempotencyKey, Outcome, Reason};
use raftwright_server::{Codec, CodecError, decode_response};

use super::admin::Admin;
use super::pending::{Pending, unexpected_answer};

impl Admin {
    /// Encodes a command and sends it. A command that cannot be encoded is not sent.
    pub(crate) fn submit_command<T>(
        &self,
        command: &impl Codec,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        match command.encode() {
            Ok(bytes) => self.submit(Op::Write(bytes), take),
            Err(error) => Pending::failed(invalid_request(error)),
        }
    }

    /// Like [`Self::submit_command`], with an idempotency key.
    pub(crate) fn submit_keyed_command<T>(
        &self,
        key: IdempotencyKey,
        command: &impl Codec,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        match command.encode() {
            Ok(bytes) => self.submit(Op::KeyedWrite(key, bytes), take),
            Err(error) => Pending::failed(invalid_request(error)),
        }
    }
}

/// Creates the error for a command or query that cannot be encoded.
pub(crate) fn invalid_request(error: CodecError) -> ClientError {
    ClientError::refused(Reason::Invalid(error.to_string())).with_source(error)
}

/// Extracts the state machine's response from the reply to a write, and decodes it.
pub(crate) fn take_response<T: Codec>(success: Success) -> Result<T, ClientError> {
    let Answer::Written { response, .. } = success.answer else { return Err(unexpected_answer()) };
    response_of_applied(&response)
}

/// Decodes the response of a command that has been applied. An error has the outcome
/// [`Outcome::Applied`].
pub(super) fn response_of_applied<T: Codec>(response: &Bytes) -> Result<T, ClientError> {
    decode_response(response).map_err(|error| {
        let what = format!("the command took effect, but its response is unavailable: {error}");
        ClientError::new(Outcome::Applied, None, what).with_source(error)
    })
}

/// Extracts the result from the reply to a query, and decodes it.
pub(super) fn take_answer<T: Codec>(success: Success) -> Result<T, ClientError> {
    let Answer::Read(answer) = success.answer else { return Err(unexpected_answer()) };
    decode_response(&answer.response).map_err(|error| {
        let what = format!("the result of the query is unavailable: {error}");
        ClientError::new(Outcome::NotApplied, None, what).with_source(error)
    })
}
