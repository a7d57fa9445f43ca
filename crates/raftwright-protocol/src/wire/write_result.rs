//! Outcome of an earlier request: the question and its answer.

use bytes::Bytes;

use super::WireError;
use super::body::{Fields, LogIdBody};
use crate::session::{RequestName, WriteResult};

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct RequestNameBody {
    #[prost(uint64, tag = "1")]
    session: u64,
    #[prost(uint64, tag = "2")]
    sequence: u64,
}

/// Encoding of the outcome of a client's write. The state machine's response is the frame's
/// trailer.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(super) struct WriteResultBody {
    /// 1 applied, 2 withdrawn, 3 forgotten, 4 expired.
    #[prost(uint32, tag = "1")]
    kind: u32,
    /// Log position at which the request was applied, or withdrawn.
    #[prost(message, optional, tag = "2")]
    at: Option<LogIdBody>,
    #[prost(fixed32, tag = "3")]
    response_crc: u32,
}

impl From<RequestName> for RequestNameBody {
    fn from(RequestName { session, sequence }: RequestName) -> Self {
        Self { session, sequence }
    }
}

impl From<RequestNameBody> for RequestName {
    fn from(RequestNameBody { session, sequence }: RequestNameBody) -> Self {
        Self { session, sequence }
    }
}

impl From<&WriteResult> for WriteResultBody {
    fn from(write_result: &WriteResult) -> Self {
        let (kind, at, response_crc) = match write_result {
            WriteResult::Applied { at, response } => (1, Some(*at), crc32c::crc32c(response)),
            WriteResult::Withdrawn { at } => (2, Some(*at), 0),
            WriteResult::Forgotten => (3, None, 0),
            WriteResult::Expired => (4, None, 0),
        };
        Self { kind, at: at.map(LogIdBody::from), response_crc }
    }
}

impl WriteResultBody {
    pub(super) fn validate(
        self,
        fields: Fields,
        response: Bytes,
    ) -> Result<WriteResult, WireError> {
        if self.kind == 1 {
            if self.response_crc != crc32c::crc32c(&response) {
                return Err(fields.invalid("a response that was damaged on the way"));
            }
            return Ok(WriteResult::Applied { at: fields.log_id(self.at)?, response });
        }
        fields.no_trailer(&response)?;
        match self.kind {
            2 => Ok(WriteResult::Withdrawn { at: fields.log_id(self.at)? }),
            3 => Ok(WriteResult::Forgotten),
            4 => Ok(WriteResult::Expired),
            kind => {
                let value = u64::from(kind);
                Err(WireError::Unsupported { what: "the result of a write of kind", value })
            }
        }
    }
}
