//! Converts the query for an earlier write's outcome ([`RequestToken`]) and its response
//! ([`WriteResult`]) to and from protobuf.

use bytes::Bytes;

use super::body::{Decoded, Fields, encode_u128, unknown};
use super::client::CORRUPT_RESPONSE;
use super::pb::{self};
use crate::session::{RequestName, RequestToken, WriteResult};

impl From<RequestToken> for pb::RequestToken {
    fn from(RequestToken { name, secret }: RequestToken) -> Self {
        let secret = (secret != 0).then(|| encode_u128(secret));
        Self { session: name.session, sequence: name.sequence, secret }
    }
}

impl pb::RequestToken {
    pub(super) fn validate(self, fields: Fields) -> Decoded<RequestToken> {
        let Self { session, sequence, secret } = self;
        let secret = fields.optional_u128(secret)?.unwrap_or(0);
        Ok(RequestToken { name: RequestName { session, sequence }, secret })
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
    pub(super) fn validate(self, fields: Fields, response: Bytes) -> Decoded<WriteResult> {
        if self.kind == 1 {
            let response = fields.checked_trailer(response, self.response_crc, CORRUPT_RESPONSE)?;
            return Ok(WriteResult::Applied { at: fields.log_id(self.at)?, response });
        }
        fields.no_trailer(&response)?;
        match self.kind {
            2 => Ok(WriteResult::Withdrawn { at: fields.log_id(self.at)? }),
            3 => Ok(WriteResult::Forgotten),
            4 => Ok(WriteResult::Expired),
            kind => Err(unknown("write result type", kind)),
        }
    }
}
