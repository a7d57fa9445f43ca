//! Encodes typed commands and decodes their responses.
//!
//! Each codec error is converted into a [`ClientError`] whose outcome tells the caller whether the
//! command was applied.

use bytes::Bytes;
use raftwright_protocol::client_core::{ClientError, Op, Success};
use raftwright_protocol::{Answer, Outcome, Reason};
use raftwright_server::{Codec, decode_response};

use super::admin::Admin;
use super::pending::{Pending, unexpected_answer};

impl Admin {
    /// Encodes a command or query, and submits the operation that `to_op` makes of its bytes. A
    /// value that cannot be encoded is not sent.
    pub(crate) fn submit_encoded<T>(
        &self,
        value: &impl Codec,
        to_op: impl FnOnce(Bytes) -> Op,
        take: fn(Success) -> Result<T, ClientError>,
    ) -> Pending<T> {
        match value.encode() {
            Ok(bytes) => self.submit(to_op(bytes), take),
            Err(error) => {
                let reason = Reason::Invalid(error.to_string());
                Pending::failed(ClientError::rejected(reason).with_source(error))
            }
        }
    }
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
