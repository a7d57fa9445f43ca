//! Size limits for requests, which are checked before a request is decoded.
//!
//! An empty list element takes 2 bytes in protobuf but hundreds of bytes once it is decoded, so a
//! small request could exhaust the server's memory. This module therefore counts the operations of
//! a transaction directly in the encoded bytes.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use raftwright_handlers::status::{Code, Status};
use raftwright_store::{CHANGE_BYTES_MAX, LARGE_OPS_MAX, NESTED_OPS_MAX, NESTING_MAX, OPS_MAX};

use crate::method::{Method, Service};

/// Estimated bytes of memory, and work units, for one decoded operation of a transaction and its
/// response.
pub(crate) const OPERATION_BYTES: usize = 768;

/// Number of bytes by which a gRPC message may exceed the size limit for writes, as in etcd.
const OVERHEAD_BYTES: usize = 512 * 1024;

/// Maximum size in bytes of a request about members, users or roles.
const ADMIN_BYTES_MAX: usize = 64 * 1024;

/// Number of JSON values that a request may contain for each operation of the largest allowed
/// transaction.
const JSON_VALUES_PER_OP: usize = 16;

/// Protobuf field numbers of `TxnRequest.success` and `TxnRequest.failure`.
const BRANCHES: [u32; 2] = [2, 3];
/// Protobuf field number of the nested transaction in a `RequestOp`.
const INNER_TXN: u32 = 4;

/// The request size limits of one server.
///
/// Members may have different limits, because a request that exceeds a limit is rejected before it
/// reaches the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum size of a write request in bytes. Kubernetes relies on the resulting error to limit
    /// the size of its objects.
    pub bytes: usize,
    /// Maximum number of compares in a transaction, and of operations in each of its branches.
    pub txn_ops: usize,
}

impl RequestLimits {
    /// etcd's default limits: 1.5 MiB and 128 operations.
    pub const DEFAULT: Self = Self { bytes: 1536 * 1024, txn_ops: OPS_MAX };

    /// The highest limits that still fit into a log entry. An operation with `prev_kv` becomes two
    /// operations in the entry.
    pub const CEILING: Self = Self { bytes: CHANGE_BYTES_MAX, txn_ops: LARGE_OPS_MAX / 2 };

    /// Returns the maximum size of any gRPC message in bytes.
    pub(crate) const fn message_bytes(self) -> usize {
        self.bytes + OVERHEAD_BYTES
    }

    /// Returns the maximum size of a JSON request in bytes. It is higher than the gRPC limit
    /// because JSON encodes keys and values in base64.
    pub(crate) const fn json_bytes(self) -> usize {
        self.message_bytes() / 2 * 3
    }

    /// Returns the maximum total number of compares and operations in a transaction, including its
    /// nested transactions.
    fn nested_ops(self) -> usize {
        (NESTED_OPS_MAX / OPS_MAX * self.txn_ops).clamp(NESTED_OPS_MAX, Self::CEILING.txn_ops)
    }

    /// Checks the size of a JSON request in bytes.
    pub(crate) fn check_json_length(self, bytes: usize) -> Result<(), Status> {
        let max = self.json_bytes();
        if bytes > max {
            let why = format!("JSON requests are limited to {max} bytes by --max-request-bytes");
            return Err(Status::too_large(why));
        }
        Ok(())
    }

    /// Checks the size of an encoded gRPC message, regardless of its method.
    pub(crate) fn check_message(self, bytes: usize) -> Result<(), Status> {
        let max = self.message_bytes();
        if bytes <= max {
            return Ok(());
        }
        let text = format!("grpc: received message larger than max ({bytes} vs. {max})");
        let why = format!(
            "gRPC messages are limited to {max} bytes; send smaller requests, or raise \
             --max-request-bytes"
        );
        Err(Status::with_text(Code::ResourceExhausted, text).because(why))
    }

    /// Checks the encoded request of a call that has a single request. Returns the number of
    /// compares and operations in it, which is 0 unless it is a transaction.
    pub(crate) fn check_request(self, call: Method, request: &[u8]) -> Result<usize, Status> {
        let mut count = 0;
        let bytes_max = match (call.row().service, call) {
            (_, Method::Range | Method::RangeStream) => return Ok(0),
            (Service::Auth | Service::Cluster, _) => ADMIN_BYTES_MAX,
            // A low limit must not block the operator's `raft` commands. Their envelope must not
            // keep a revert from putting back the largest value.
            (Service::Admin, _) => self.bytes.max(Self::DEFAULT.bytes) + ADMIN_BYTES_MAX,
            _ => self.bytes,
        };
        if call == Method::Txn {
            self.count_operations(request, 0, &mut count)?;
        }
        if request.len() > bytes_max {
            let setting = if bytes_max == self.bytes { " by --max-request-bytes" } else { "" };
            let why = format!("{call} requests are limited to {bytes_max} bytes{setting}");
            return Err(Status::too_large(why));
        }
        Ok(count)
    }

    /// Checks the number of values in a JSON request body.
    ///
    /// The check counts the bytes `{`, `[` and `,`. Every value except the first follows one of
    /// these bytes, and none of them occurs in base64 data.
    pub(crate) fn check_json(self, body: &[u8]) -> Result<(), Status> {
        let max = JSON_VALUES_PER_OP * self.nested_ops();
        let separators = body.iter().filter(|byte| matches!(byte, b'{' | b'[' | b','));
        let count = separators.take(max + 1).count();
        if count > max {
            return Err(Status::too_large(format_args!(
                "JSON requests are limited to {max} values by --max-txn-ops"
            )));
        }
        Ok(())
    }

    /// Adds the number of compares and operations in an encoded transaction to `count`, including
    /// those in nested transactions. Fails as soon as a limit is exceeded.
    fn count_operations(
        self,
        mut txn: &[u8],
        depth: usize,
        count: &mut usize,
    ) -> Result<(), Status> {
        if depth > NESTING_MAX {
            let text = format!(
                "not applied: transactions are nested more than {NESTING_MAX} levels deep; split \
                 them into separate requests"
            );
            return Err(Status::rejection(Code::InvalidArgument, text));
        }
        // Fields 1 to 3 are the lists `compare`, `success` and `failure`.
        let mut lengths = [0; 3];
        while let Some((number, mut operation)) = next_message(&mut txn)? {
            *count += 1;
            if let Some(length) = lengths.get_mut(number as usize - 1) {
                *length += 1;
            }
            if *count > self.nested_ops() || lengths.iter().any(|length| *length > self.txn_ops) {
                return Err(Status::too_many_ops(format_args!(
                    "more than {} compares or operations, or more than {} including nested \
                     transactions",
                    self.txn_ops,
                    self.nested_ops()
                )));
            }
            while BRANCHES.contains(&number)
                && let Some((kind, inner)) = next_message(&mut operation)?
            {
                if kind == INNER_TXN {
                    self.count_operations(inner, depth + 1, count)?;
                }
            }
        }
        Ok(())
    }
}

/// Advances `message` past its next length-delimited field, and returns that field's number and
/// contents. Skips fields of other wire types.
fn next_message<'a>(message: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, Status> {
    while !message.is_empty() {
        let (number, kind) = decode_key(message).map_err(Status::malformed)?;
        if kind == WireType::LengthDelimited {
            let length = decode_varint(message).map_err(Status::malformed)?;
            let field = usize::try_from(length).ok().and_then(|length| message.split_off(..length));
            let field = field.ok_or_else(|| Status::malformed("a field is truncated"))?;
            return Ok(Some((number, field)));
        }
        skip_field(kind, number, message, DecodeContext::default()).map_err(Status::malformed)?;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::messages::request_op::Request;
    use crate::messages::{RequestOp, TxnRequest};

    const TOO_MANY: &str = "etcdserver: too many operations in txn request";

    /// Checks a transaction that is nested `depth` levels deep. The innermost transaction has
    /// `operations` empty operations.
    fn check_nested(limits: RequestLimits, depth: usize, operations: usize) -> Result<(), String> {
        let mut txn =
            TxnRequest { failure: vec![RequestOp::default(); operations], ..Default::default() };
        for _ in 0..depth {
            let success = vec![RequestOp { request: Some(Request::RequestTxn(txn)) }];
            txn = TxnRequest { success, ..Default::default() };
        }
        limits
            .check_request(Method::Txn, &txn.encode_to_vec())
            .map(drop)
            .map_err(|status| status.text)
    }

    #[test]
    fn depth_and_number_of_operations_are_checked_before_decoding() {
        let limits = RequestLimits::CEILING;
        assert_eq!(check_nested(limits, NESTING_MAX, limits.txn_ops - NESTING_MAX), Ok(()));
        let too_many = check_nested(limits, NESTING_MAX, limits.txn_ops - NESTING_MAX + 1);
        assert_eq!(too_many.unwrap_err(), TOO_MANY);
        assert!(
            check_nested(limits, NESTING_MAX + 1, 0)
                .unwrap_err()
                .contains("more than 16 levels deep")
        );
        assert_eq!(RequestLimits::DEFAULT.nested_ops(), NESTED_OPS_MAX);
    }

    #[test]
    fn each_list_has_the_chosen_limit() {
        for (txn_ops, depth) in [(1, 0), (1, 1), (128, 0), (128, 1), (10_000, 0), (10_000, 1)] {
            let limits = RequestLimits { txn_ops, ..RequestLimits::DEFAULT };
            assert_eq!(check_nested(limits, depth, txn_ops), Ok(()));
            assert_eq!(check_nested(limits, depth, txn_ops + 1).unwrap_err(), TOO_MANY);
        }
    }

    #[test]
    fn lists_in_other_requests_are_short() {
        let limits = RequestLimits::DEFAULT;
        assert!(limits.check_request(Method::MemberAdd, &b"\x0a\0".repeat(500_000)).is_err());
        assert!(limits.check_json(&b"{},".repeat(500_000)).is_err());
        assert!(limits.check_json(&[b'A'; 2_000_000]).is_ok());
    }
}
