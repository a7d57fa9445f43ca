//! Decodes the request in an entry of etcd's log.
//!
//! The request is etcd's `InternalRaftRequest`, which has a header and one field for each kind of
//! request. The field contains the same message that the client has sent. etcd 3.4 and 3.5 also log
//! requests of the v2 API, either bare or in field 2.

use std::io::{self, ErrorKind};

use bytes::{Buf, Bytes};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use super::corrupt;
use crate::messages::request_op::Request as Operation;
use crate::messages::{
    AlarmRequest, CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, RequestOp, TxnRequest,
    WalEntry, WalRequestHeader, WalV2Request,
};
use crate::method::Method;

/// The type of an entry that contains a request. Any other type is a membership change.
pub(super) const ENTRY_NORMAL: u32 = 0;

const ID_FIELD: u32 = 1;
const V2_FIELD: u32 = 2;
const HEADER_FIELD: u32 = 100;

/// A request, reduced to its effect on the state.
#[derive(Debug)]
pub(super) enum Request {
    /// A request that changes nothing that is imported, or no request at all.
    Other,
    V2(WalV2Request),
    /// A put or a delete outside a transaction.
    Single(Operation),
    Txn(TxnRequest),
    Compact(CompactionRequest),
    GrantLease(LeaseGrantRequest),
    RevokeLease(LeaseRevokeRequest),
    Alarm(AlarmRequest),
    /// A change of users or roles, with its encoded message.
    Auth(Method, Bytes),
}

/// Decodes the request in an entry, and the header that identifies its user.
///
/// # Errors
/// Returns `Unsupported` for an unknown kind of request, and `InvalidData` for a malformed one.
pub(super) fn decode_request(entry: &WalEntry) -> io::Result<(WalRequestHeader, Request)> {
    let mut header = WalRequestHeader::default();
    let mut request = Request::Other;
    let mut rest = if entry.r#type == ENTRY_NORMAL { entry.data.clone() } else { Bytes::new() };
    while !rest.is_empty() {
        match next_field(&mut rest)? {
            (ID_FIELD, _) => {}
            (HEADER_FIELD, body) => header = WalRequestHeader::decode(body)?,
            (V2_FIELD, body) => {
                // In a bare v2 request, this field is the name of the method.
                let is_bare = body.iter().all(u8::is_ascii_uppercase);
                let bytes = if is_bare { entry.data.clone() } else { body };
                return Ok((header, Request::V2(WalV2Request::decode(bytes)?)));
            }
            (field, body) => request = decode_field(field, body)?,
        }
    }
    Ok((header, request))
}

/// Returns `true` if the data of an entry is a v2 request, without decoding all of it.
pub(super) fn is_v2(data: &Bytes) -> bool {
    let mut rest = data.clone();
    // Fields are encoded in the order of their numbers, so only the ID can come first.
    (0..2).any(|_| matches!(next_field(&mut rest), Ok((V2_FIELD, _))))
}

/// Takes the next field off `rest`. Returns its number and, if it has a length, its content.
fn next_field(rest: &mut Bytes) -> io::Result<(u32, Bytes)> {
    let (field, wire_type) = decode_key(rest)?;
    if wire_type != WireType::LengthDelimited {
        skip_field(wire_type, field, rest, DecodeContext::default())?;
        return Ok((field, Bytes::new()));
    }
    let length = decode_varint(rest)?;
    if length > rest.remaining() as u64 {
        return Err(corrupt("the request is truncated"));
    }
    Ok((field, rest.split_to(length as usize)))
}

fn decode_field(field: u32, body: Bytes) -> io::Result<Request> {
    Ok(match field {
        4 => Request::Single(Operation::RequestPut(Message::decode(body)?)),
        5 => Request::Single(Operation::RequestDeleteRange(Message::decode(body)?)),
        6 => Request::Txn(Message::decode(body)?),
        7 => Request::Compact(Message::decode(body)?),
        8 => Request::GrantLease(Message::decode(body)?),
        9 => Request::RevokeLease(Message::decode(body)?),
        10 => Request::Alarm(Message::decode(body)?),
        1000 => Request::Auth(Method::AuthEnable, body),
        1011 => Request::Auth(Method::AuthDisable, body),
        1100 => Request::Auth(Method::UserAdd, body),
        1101 => Request::Auth(Method::UserDelete, body),
        1103 => Request::Auth(Method::UserChangePassword, body),
        1104 => Request::Auth(Method::UserGrantRole, body),
        1105 => Request::Auth(Method::UserRevokeRole, body),
        1200 => Request::Auth(Method::RoleAdd, body),
        1201 => Request::Auth(Method::RoleDelete, body),
        1203 => Request::Auth(Method::RoleGrantPermission, body),
        1204 => Request::Auth(Method::RoleRevokePermission, body),
        // Reads, logins, and updates of the cluster version and of member names. A lease checkpoint
        // (11) only shortens what remains of a TTL, and etcd itself forgets that by default.
        3 | 11 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300..=1302 | 9900 => Request::Other,
        _ => {
            let what = format!("its request has the unknown field {field}");
            return Err(io::Error::new(ErrorKind::Unsupported, what));
        }
    })
}

/// Wraps an operation in a transaction without compares.
pub(super) fn as_txn(operation: Operation) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(operation) }], ..TxnRequest::default() }
}
