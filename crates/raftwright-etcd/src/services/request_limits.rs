//! Limits of requests, which are checked on the encoded bytes. Two bytes of an empty list element become hundreds
//! when they are decoded, so a check after that would be too late.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use raftwright_store::{NESTED_OPS_MAX, NESTING_MAX, Refusal};

use crate::method::{Method, Service};
use crate::status::{Code, Status};

/// Maximum bytes of a request that writes, as in etcd. Kubernetes limits the size of its objects by this error.
const WRITE_BYTES_MAX: usize = 1536 * 1024;

/// Maximum bytes of a request about members, users or roles.
const ADMIN_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of values in a JSON request: enough for the largest transaction.
const JSON_VALUES_MAX: usize = 16 * NESTED_OPS_MAX;

/// Numbers of the fields with the operations of a `TxnRequest`, and with the transaction of a `RequestOp`.
const BRANCHES: [u32; 2] = [2, 3];
const INNER_TXN: u32 = 4;

/// Number of the field with the key of a `Compare`. In requests, the key is the first field.
const COMPARED_KEY: u32 = 3;

/// Checks the encoded request of a call with one request. Returns the number of compares and operations in it.
pub(crate) fn check_request(call: Method, request: &[u8]) -> Result<usize, Status> {
    let mut count = 0;
    let bytes_max = match (call.row().service, call) {
        (_, Method::Range | Method::RangeStream) => return Ok(0),
        (Service::Auth | Service::Cluster, _) => ADMIN_BYTES_MAX,
        _ => WRITE_BYTES_MAX,
    };
    if call == Method::Txn {
        count_operations(request, 0, &mut count)?;
    }
    if request.len() > bytes_max {
        return Err(Status::too_large(format_args!("{call} takes at most {bytes_max} bytes")));
    }
    Ok(count)
}

/// Checks the body of a JSON request. Each value but the first follows one of the counted bytes, which base64 does
/// not have.
pub(crate) fn check_json(body: &[u8]) -> Result<(), Status> {
    match body.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).nth(JSON_VALUES_MAX) {
        Some(_) => {
            Err(Status::too_large(format_args!("JSON has at most {JSON_VALUES_MAX} values")))
        }
        None => Ok(()),
    }
}

/// Adds the compares and operations of an encoded transaction to `count`, with those of inner ones.
fn count_operations(mut txn: &[u8], depth: usize, count: &mut usize) -> Result<(), Status> {
    if depth > NESTING_MAX {
        let text =
            format!("not applied: transactions nest more than {NESTING_MAX} deep; split them");
        return Err(Status::refusal(Code::InvalidArgument, text));
    }
    while let Some((number, mut operation)) = next_message(&mut txn)? {
        *count += 1;
        if *count > NESTED_OPS_MAX {
            return Err(Refusal::TooManyOps.into());
        }
        while BRANCHES.contains(&number)
            && let Some((kind, inner)) = next_message(&mut operation)?
        {
            if kind == INNER_TXN {
                count_operations(inner, depth + 1, count)?;
            }
        }
    }
    Ok(())
}

/// Returns the first key in an encoded request: of a transaction, that of its first compare or operation.
pub(crate) fn first_key(call: Method, request: &[u8]) -> Option<&[u8]> {
    match call {
        Method::Txn => first_key_of_txn(request, 0),
        Method::Range
        | Method::RangeStream
        | Method::Put
        | Method::DeleteRange
        | Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Leader => find_field(request, 1),
        _ => None,
    }
}

fn first_key_of_txn(mut txn: &[u8], depth: usize) -> Option<&[u8]> {
    let (number, mut first) = next_message(&mut txn).ok()??;
    if !BRANCHES.contains(&number) {
        return find_field(first, COMPARED_KEY);
    }
    match next_message(&mut first).ok()?? {
        (INNER_TXN, inner) if depth < NESTING_MAX => first_key_of_txn(inner, depth + 1),
        (_, request) => find_field(request, 1),
    }
}

fn find_field(mut message: &[u8], wanted: u32) -> Option<&[u8]> {
    let mut fields = std::iter::from_fn(|| next_message(&mut message).ok()?);
    fields.find(|(number, _)| *number == wanted).map(|(_, bytes)| bytes)
}

/// Takes the next field that has a length from a message, and returns its number and its bytes.
fn next_message<'a>(message: &mut &'a [u8]) -> Result<Option<(u32, &'a [u8])>, Status> {
    while !message.is_empty() {
        let (number, kind) = decode_key(message).map_err(Status::malformed)?;
        if kind == WireType::LengthDelimited {
            let length = decode_varint(message).map_err(Status::malformed)?;
            let field = usize::try_from(length).ok().and_then(|length| message.split_off(..length));
            let field = field.ok_or_else(|| Status::malformed("a field is cut short"))?;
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

    /// Checks a transaction whose innermost one has this many empty operations.
    fn check_nested(depth: usize, operations: usize) -> Result<(), String> {
        let mut txn =
            TxnRequest { failure: vec![RequestOp::default(); operations], ..Default::default() };
        for _ in 0..depth {
            let success = vec![RequestOp { request: Some(Request::RequestTxn(txn)) }];
            txn = TxnRequest { success, ..Default::default() };
        }
        check_request(Method::Txn, &txn.encode_to_vec()).map(drop).map_err(|status| status.text)
    }

    #[test]
    fn depth_and_number_of_operations_are_checked_before_decoding() {
        assert_eq!(check_nested(NESTING_MAX, NESTED_OPS_MAX - NESTING_MAX), Ok(()));
        let too_many = check_nested(NESTING_MAX, NESTED_OPS_MAX - NESTING_MAX + 1);
        assert_eq!(too_many.unwrap_err(), "etcdserver: too many operations in txn request");
        assert!(check_nested(NESTING_MAX + 1, 0).unwrap_err().contains("more than 16 deep"));
    }

    #[test]
    fn lists_in_other_requests_are_short() {
        assert!(check_request(Method::MemberAdd, &b"\x0a\0".repeat(500_000)).is_err());
        assert!(check_json(&b"{},".repeat(500_000)).is_err());
        assert!(check_json(&[b'A'; 2_000_000]).is_ok());
    }
}
