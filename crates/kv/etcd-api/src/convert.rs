//! Conversions between etcd's protobuf messages and this server's record and permission types. They
//! are shared by the gRPC services and by the code for etcd's database files.

use bytes::Bytes;
use raftwright_protocol::users::{Permission, Scope};
use raftwright_store::Record;

use crate::messages::auth_permission::Type;
use crate::messages::{AuthPermission, KeyValue};

pub(crate) fn key_value(record: &Record) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(record.key()),
        create_revision: record.create_revision().cast_signed(),
        mod_revision: record.mod_revision().cast_signed(),
        version: record.version().cast_signed(),
        value: Bytes::copy_from_slice(record.value()),
        lease: record.lease().cast_signed(),
    }
}

/// Converts etcd's `key` and `range_end` pair to the set of keys that a permission covers.
///
/// An empty `range_end` means the single key `key`. A `range_end` of one zero byte means all keys
/// from `key` onward.
pub(crate) fn scope_of(key: &Bytes, range_end: &Bytes) -> Scope {
    match (&**key, &**range_end) {
        ([] | [0], [0]) => Scope::all_keys(),
        (_, []) => Scope::key(key),
        (_, [0]) => Scope::Keys(key.clone(), None),
        _ => Scope::Keys(key.clone(), Some(range_end.clone())),
    }
}

pub(crate) fn permission_of(message: &AuthPermission) -> Permission {
    let kind = message.perm_type();
    let scope = scope_of(&message.key, &message.range_end);
    Permission { scope, read: kind != Type::Write, write: kind != Type::Read }
}

/// Converts a permission to etcd's message. Returns `None` if etcd cannot express the permission,
/// because it applies to the message log or grants neither read nor write access.
pub(crate) fn message_of(permission: &Permission) -> Option<AuthPermission> {
    let Scope::Keys(from, until) = &permission.scope else { return None };
    let zero = || Bytes::from_static(&[0]);
    let (key, range_end) = match until {
        _ if permission.scope == Scope::key(from) => (from.clone(), Bytes::new()),
        Some(until) => (from.clone(), until.clone()),
        None if from.is_empty() => (zero(), zero()),
        None => (from.clone(), zero()),
    };
    let kind = match (permission.read, permission.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, true) => Type::Write,
        (false, false) => return None,
    };
    Some(AuthPermission { perm_type: kind.into(), key, range_end })
}
