//! Describes the calls of etcd's API for the audit log. It reads single fields of the encoded messages,
//! so it works for a request that is rejected, and copies no value.

use std::borrow::Cow;

use raftwright_protocol::wire::Frame;
use raftwright_store::NESTING_MAX;

use super::{Event, text_of};
use crate::method::{Method, Service};
use crate::services::request_limits::{find_field, find_number, next_message};

/// Returns the last value of a field. As in protobuf, a missing field is empty.
fn field(message: &[u8], number: u32) -> &[u8] {
    find_field(message, number).unwrap_or_default()
}

/// Returns a field that is a message. As in protobuf, its repetitions are merged.
fn merged_field(mut message: &[u8], number: u32) -> Vec<u8> {
    let mut merged = Vec::new();
    while let Ok(Some((found, part))) = next_message(&mut message) {
        if found == number {
            merged.extend_from_slice(part);
        }
    }
    merged
}

/// Returns the field number and the contents of a `RequestOp`'s variant. As in protobuf, a variant
/// replaces another one, and is merged with itself.
fn operation_of(mut message: &[u8]) -> (u32, Cow<'_, [u8]>) {
    let (mut kind, mut request) = (0, Cow::<[u8]>::default());
    while let Ok(Some((number, part))) = next_message(&mut message) {
        if number == kind {
            request.to_mut().extend_from_slice(part);
        } else if (1..=4).contains(&number) {
            (kind, request) = (number, part.into());
        }
    }
    (kind, request)
}

impl Method {
    /// Returns `true` if no call of this method changes anything or needs an administrator's attention.
    pub(crate) const fn only_reads(self) -> bool {
        matches!(
            self,
            Self::Range
                | Self::RangeStream
                | Self::Watch
                | Self::LeaseKeepAlive
                | Self::LeaseTimeToLive
                | Self::LeaseLeases
                | Self::MemberList
                | Self::Status
                | Self::AuthStatus
                | Self::Leader
                | Self::Observe
                | Self::MemberStatus
        ) || matches!(self.row().service, Service::Health | Service::Console)
            && !matches!(self, Self::Undo)
    }
}

impl Event {
    /// Describes the creation of a watcher.
    pub(crate) fn of_watcher(key: &[u8], end: &[u8]) -> Self {
        let mut event = Self::new("Watch/Create".into());
        event.add_key("watch", key, end, false);
        event.set_result("requested");
        event
    }

    /// Adds what the encoded `request` names. Returns `true` if the call only reads.
    pub(crate) fn describe_request(&mut self, method: Method, request: &[u8]) -> bool {
        let (first, second) = (field(request, 1), field(request, 2));
        match method {
            Method::Range | Method::RangeStream => self.add_key("get", first, second, false),
            Method::DeleteRange => self.add_key("delete", first, second, false),
            Method::Put => self.add_key("put", first, b"", false),
            Method::Txn => return self.describe_txn(request, 0, false),
            Method::Lock | Method::Campaign => self.add_key("put", first, b"", false),
            Method::Unlock => self.add_key("delete", first, b"", false),
            Method::Proclaim => {
                self.add_key("put", field(&merged_field(request, 1), 2), b"", false)
            }
            Method::Resign => {
                self.add_key("delete", field(&merged_field(request, 1), 2), b"", false)
            }
            Method::Undo => self.add_key("put", first, b"", false),
            Method::Leader
            | Method::KeyList
            | Method::KeyHistory
            | Method::KeyChange
            | Method::DeletedKeyList => {
                self.add_key("get", first, b"", false);
            }
            Method::Compact => self.target = format!("revision {}", find_number(request, 1)),
            Method::LeaseRevoke
            | Method::LeaseTimeToLive
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::MoveLeader => self.target = format!("{:x}", find_number(request, 1)),
            Method::Alarm => {
                let action = find_number(request, 1);
                let verb = ["list", "set", "clear"].get(action as usize).unwrap_or(&"?");
                self.target = format!("{verb} alarm {}", find_number(request, 3));
                return action == 0;
            }
            Method::UserGrantRole | Method::UserRevokeRole => {
                self.target = format!("user {}, role {}", text_of(first), text_of(second));
            }
            Method::RoleGrantPermission => {
                self.target = text_of(first);
                let permission = merged_field(request, 2);
                self.add_key("grant", field(&permission, 2), field(&permission, 3), false);
            }
            Method::RoleRevokePermission => {
                self.target = text_of(first);
                self.add_key("revoke", second, field(request, 3), false);
            }
            // Leave out everything up to an `@`, because a URL may have a password there.
            Method::MemberAdd => {
                self.target = text_of(first.rsplit(|byte| *byte == b'@').next().unwrap_or(first));
            }
            Method::UserAdd
            | Method::UserGet
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::RoleAdd
            | Method::RoleGet
            | Method::RoleDelete => self.target = text_of(first),
            Method::Send => {
                if let Some(Frame::Request { request, .. }) = Frame::from_bytes(field(request, 2)) {
                    return self.describe_native(&request);
                }
            }
            _ => {}
        }
        method.only_reads()
    }

    /// Adds the keys of an encoded transaction. Returns `true` if no branch writes.
    fn describe_txn(&mut self, mut txn: &[u8], depth: usize, is_else: bool) -> bool {
        let mut is_read = true;
        // A malformed request is rejected when it is decoded.
        while let Ok(Some((list, item))) = next_message(&mut txn) {
            if list == 1 {
                self.add_key("compare", field(item, 3), field(item, 64), is_else);
            }
            let is_else = is_else || list == 3;
            if !matches!(list, 2 | 3) {
                continue;
            }
            let (kind, request) = operation_of(item);
            let (key, end) = (field(&request, 1), field(&request, 2));
            match kind {
                1 => self.add_key("get", key, end, is_else),
                2 => self.add_key("put", key, b"", is_else),
                3 => self.add_key("delete", key, end, is_else),
                4 if depth < NESTING_MAX => {
                    is_read &= self.describe_txn(&request, depth + 1, is_else)
                }
                _ => {}
            }
            is_read &= !matches!(kind, 2 | 3);
        }
        is_read
    }

    /// Adds the result from the [head](raftwright_handlers::LazyMessage::head) of a response.
    pub(crate) fn describe_response(&mut self, method: Method, head: &[u8]) {
        self.set_result("ok");
        match method {
            Method::Send => {
                if let Some(Frame::Reply { reply, .. }) = Frame::from_bytes(field(head, 1)) {
                    self.describe_answer(&reply.answer);
                }
                return;
            }
            Method::RangeStream | Method::LeaseList | Method::Connect | Method::MemberStatus => {
                return;
            }
            Method::Txn => self.succeeded = Some(find_number(head, 2) != 0),
            Method::LeaseGrant => self.target = format!("{:x}", find_number(head, 2)),
            _ => {}
        }
        self.revision = Some(find_number(field(head, 1), 3)).filter(|revision| *revision > 0);
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use serde_json::json;

    use super::*;
    use crate::messages::request_op::Request;
    use crate::messages::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

    #[test]
    fn a_transaction_lists_the_keys_of_all_branches_but_no_value() {
        let op = |request| vec![RequestOp { request: Some(request) }];
        let put = PutRequest { key: "a".into(), value: "secret".into(), ..Default::default() };
        let delete =
            DeleteRangeRequest { key: "b".into(), range_end: "c".into(), ..Default::default() };
        let inner =
            TxnRequest { success: op(Request::RequestDeleteRange(delete)), ..Default::default() };
        let (success, failure) = (op(Request::RequestPut(put)), op(Request::RequestTxn(inner)));
        let txn = TxnRequest { success, failure, ..Default::default() };
        let mut event = Event::default();
        assert!(!event.describe_request(Method::Txn, &txn.encode_to_vec()));
        let keys = json!([
            { "op": "put", "key": "a" },
            { "op": "delete", "key": "b", "end": "c", "else": true },
        ]);
        assert_eq!(json!(event.keys), keys);
    }

    #[test]
    fn a_password_in_a_peer_url_is_left_out() {
        for (url, target) in [("http://a:1", "http://a:1"), ("http://me:secret@a:1", "a:1")] {
            let request = [&[10, url.len() as u8], url.as_bytes()].concat();
            let mut event = Event::default();
            event.describe_request(Method::MemberAdd, &request);
            assert_eq!(event.target, target);
        }
    }

    #[test]
    fn an_operation_with_several_variants_is_logged_as_it_is_run() {
        let encode = |request| RequestOp { request: Some(request) }.encode_to_vec();
        let delete = |key: &'static str, end: &'static str| {
            let request =
                DeleteRangeRequest { key: key.into(), range_end: end.into(), ..Default::default() };
            Request::RequestDeleteRange(request)
        };
        let put = Request::RequestPut(PutRequest { key: "forged".into(), ..Default::default() });
        let op = [delete("x", ""), put, delete("a", ""), delete("", "z")].map(encode).concat();
        assert_eq!(RequestOp::decode(&*op).unwrap().request, Some(delete("a", "z")));

        let mut event = Event::default();
        event.describe_request(Method::Txn, &[&[0x12, op.len() as u8], &op[..]].concat());
        assert_eq!(json!(event.keys), json!([{ "op": "delete", "key": "a", "end": "z" }]));
    }

    #[test]
    fn a_repeated_field_cannot_disguise_the_key() {
        let put = |key: &'static str| PutRequest { key: key.into(), ..Default::default() };
        let request = [put("harmless").encode_to_vec(), put("real").encode_to_vec()].concat();
        let mut event = Event::default();
        event.describe_request(Method::Put, &request);
        assert_eq!(event.keys[0].key.as_bytes(), PutRequest::decode(&*request).unwrap().key);

        // The permission is split into one part with the key `/`, and one with the type.
        let mut event = Event::default();
        event.describe_request(Method::RoleGrantPermission, b"\x12\x03\x12\x01/\x12\x02\x08\x02");
        assert_eq!(event.keys[0].key, "/");
    }
}
