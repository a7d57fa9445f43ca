//! Outcome of an earlier request: the question and its answer.

use bytes::Bytes;

use super::WireError;
use super::body::Fields;
use super::client::DAMAGED_RESPONSE;
use super::pb::{self};
use crate::session::{RequestName, WriteResult};

impl From<RequestName> for pb::RequestName {
    fn from(RequestName { session, sequence }: RequestName) -> Self {
        Self { session, sequence }
    }
}

impl From<pb::RequestName> for RequestName {
    fn from(pb::RequestName { session, sequence }: pb::RequestName) -> Self {
        Self { session, sequence }
    }
}

impl From<&WriteResult> for pb::WriteResult {
    fn from(write_result: &WriteResult) -> Self {
        let (kind, at, response_crc) = match write_result {
            WriteResult::Applied { at, response } => (1, Some(*at), crc32c::crc32c(response)),
            WriteResult::Withdrawn { at } => (2, Some(*at), 0),
            WriteResult::Forgotten => (3, None, 0),
            WriteResult::Expired => (4, None, 0),
        };
        Self { kind, at: at.map(pb::LogId::from), response_crc }
    }
}

impl pb::WriteResult {
    pub(super) fn validate(
        self,
        fields: Fields,
        response: Bytes,
    ) -> Result<WriteResult, WireError> {
        if self.kind == 1 {
            let response = fields.checked_trailer(response, self.response_crc, DAMAGED_RESPONSE)?;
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
