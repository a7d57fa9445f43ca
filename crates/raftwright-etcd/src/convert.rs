//! Converts between etcd's messages and the records and permissions of this server, for the services and for etcd's
//! database files.

use bytes::Bytes;
use raftwright::users::{Permission, Scope};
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

/// Returns the keys of a permission.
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

/// Returns a permission as etcd's clients know it, unless it is for the messages.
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
