//! Finds what a decoded request is about: its first key, or a user, role, member or lease. A value or a
//! password is never part of the result.

use raftwright_store::{Keys, Query, Txn, TxnOp};

use crate::messages::TxnRequest;
use crate::messages::request_op::Request;
use crate::method::Decoded;

/// An operation on a key or a range.
#[derive(Clone, Copy)]
pub(crate) struct Subject<'a> {
    pub(crate) op: &'static str,
    pub(crate) key: &'a [u8],
    /// As etcd's `range_end`.
    pub(crate) end: &'a [u8],
}

impl<'a> Subject<'a> {
    pub(crate) const fn new(op: &'static str, key: &'a [u8], end: &'a [u8]) -> Self {
        Self { op, key, end }
    }

    pub(crate) fn of_keys(op: &'static str, keys: &'a Keys) -> Self {
        let end: &[u8] = match keys {
            Keys::One(_) => b"",
            Keys::Between(_, end) => end,
            Keys::From(_) => b"\0",
        };
        Self { op, key: keys.first(), end }
    }

    /// For a nested transaction, returns its first key.
    pub(crate) fn of_op(op: &'a TxnOp) -> Option<Self> {
        Some(match op {
            TxnOp::Put(key, _) | TxnOp::Update { key, .. } => Self::new("put", key, b""),
            TxnOp::Delete(keys) => Self::of_keys("delete", keys),
            TxnOp::Get(range) => Self::of_keys("get", &range.keys),
            TxnOp::Txn(txn) => return Self::of_txn(txn),
        })
    }

    pub(crate) fn of_txn(txn: &'a Txn) -> Option<Self> {
        let compare = txn.compares.first().map(|it| Self::new("compare", &it.key, b""));
        compare.or_else(|| txn.success.iter().chain(&txn.failure).find_map(Self::of_op))
    }

    pub(crate) fn of_query(query: &'a Query) -> Option<Self> {
        match query {
            Query::Range(range) => Some(Self::of_keys("get", &range.keys)),
            Query::Events { keys, .. } => Some(Self::of_keys("watch", keys)),
            Query::Past { query, .. } => query.keys().map(|keys| Self::of_keys("history", keys)),
            Query::Count | Query::Attributions { .. } => None,
        }
    }

    fn of_txn_request(txn: &'a TxnRequest) -> Option<Self> {
        let compare = txn.compare.first().map(|it| Self::new("compare", &it.key, &it.range_end));
        compare.or_else(|| {
            match txn.success.iter().chain(&txn.failure).next()?.request.as_ref()? {
                Request::RequestRange(it) => Some(Self::new("get", &it.key, &it.range_end)),
                Request::RequestPut(it) => Some(Self::new("put", &it.key, b"")),
                Request::RequestDeleteRange(it) => {
                    Some(Self::new("delete", &it.key, &it.range_end))
                }
                Request::RequestTxn(it) => Self::of_txn_request(it),
            }
        })
    }
}

impl Decoded {
    /// Returns the first key or range that the request names.
    pub(crate) fn subject(&self) -> Option<Subject<'_>> {
        let (op, key, end): (_, &[u8], &[u8]) = match self {
            Self::Txn(txn) => return Subject::of_txn_request(txn),
            Self::Range(it) | Self::RangeStream(it) => ("get", &it.key, &it.range_end),
            Self::Put(it) => ("put", &it.key, b""),
            Self::DeleteRange(it) => ("delete", &it.key, &it.range_end),
            Self::Lock(it) => ("lock", &it.name, b""),
            Self::Campaign(it) => ("campaign", &it.name, b""),
            Self::Unlock(it) => ("delete", &it.key, b""),
            Self::Proclaim(it) => ("put", &it.leader.as_ref()?.key, b""),
            Self::Resign(it) => ("delete", &it.leader.as_ref()?.key, b""),
            Self::Leader(it) | Self::Observe(it) => ("get", &it.name, b""),
            Self::KeyList(it) => ("get", &it.prefix, b""),
            Self::DeletedKeyList(it) => ("get", &it.prefix, b""),
            Self::KeyHistory(it) => ("history", &it.key, b""),
            Self::KeyChange(it) => ("history", &it.key, b""),
            Self::Undo(it) => ("history", &it.key, b""),
            Self::RoleGrantPermission(it) => {
                it.perm.as_ref().map(|it| ("grant", &it.key[..], &it.range_end[..]))?
            }
            Self::RoleRevokePermission(it) => ("revoke", &it.key, &it.range_end),
            _ => return None,
        };
        Some(Subject { op, key, end })
    }

    /// Returns the user, role, member, lease or revision that the request is about.
    pub(crate) fn target(&self) -> Option<String> {
        // Leave out everything up to an `@`, because a URL may have a password there.
        let urls = |urls: &[String]| {
            Vec::from_iter(urls.iter().filter_map(|url| url.rsplit('@').next())).join(",")
        };
        Some(match self {
            Self::Compact(it) => format!("revision {}", it.revision),
            Self::LeaseRevoke(it) => format!("{:x}", it.id),
            Self::LeaseTimeToLive(it) => format!("{:x}", it.id),
            Self::MemberAdd(it) => urls(&it.peer_ur_ls),
            Self::MemberUpdate(it) => format!("{:x} to {}", it.id, urls(&it.peer_ur_ls)),
            Self::MemberRemove(it) => format!("{:x}", it.id),
            Self::MemberPromote(it) => format!("{:x}", it.id),
            Self::MoveLeader(it) => format!("{:x}", it.target_id),
            Self::Alarm(it) => {
                format!("{} alarm {}", ["list", "set", "clear"][it.action() as usize], it.alarm)
            }
            Self::UserGrantRole(it) => format!("user {}, role {}", it.user, it.role),
            Self::UserRevokeRole(it) => format!("user {}, role {}", it.name, it.role),
            Self::UserAdd(it) => it.name.clone(),
            Self::UserChangePassword(it) => it.name.clone(),
            Self::UserGet(it) | Self::UserDelete(it) | Self::RoleAdd(it) => it.name.clone(),
            Self::RoleGet(it) | Self::RoleDelete(it) => it.role.clone(),
            Self::RoleGrantPermission(it) => it.name.clone(),
            Self::RoleRevokePermission(it) => it.role.clone(),
            _ => return None,
        })
    }
}
