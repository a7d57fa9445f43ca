//! Exports the keys with their history, the leases, the users and the roles as an etcd database
//! file.

use std::cell::RefCell;
use std::io::{self, Write};

use bytes::Bytes;
use prost::Message;
use raftwright::internal::Users;
use raftwright_protocol::users::User;
use raftwright_store::{MapView, Record};

use super::bolt::{Bucket, Layout};
use super::{AUTH_ENABLED, CLUSTER_ID, COMPACTIONS, DELETION, SAVED_AT};
use crate::convert::{key_value, message_of};
use crate::messages::auth_user_add_request::Options;
use crate::messages::{KeyValue, StoredLease, StoredRole, StoredUser};

/// A view of the state to export.
pub(crate) struct Export<'a> {
    map: &'a MapView,
    /// The first error from reading the store. The bucket iterators cannot return errors, so they
    /// stop early and save the error here.
    error: RefCell<Option<io::Error>>,
    /// The compacted revision as etcd defines it, or 0 if the history was never compacted.
    compacted: u64,
    users: &'a Users,
    cluster: u128,
    date_ms: u64,
}

/// Encodes a revision in etcd's format, as a key of the `key` bucket.
fn revision_key(revision: u64, sub_revision: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &sub_revision.to_be_bytes()].concat()
}

/// Encodes a change as a key-value pair of the `key` bucket. `sub_revision` is the position of the
/// change within its revision.
fn encode_change(sub_revision: u64, record: &Record) -> (Vec<u8>, Vec<u8>) {
    let mut key = revision_key(record.mod_revision(), sub_revision);
    let mut value = key_value(record);
    if record.is_deleted() {
        key.extend(DELETION);
        value = KeyValue { key: value.key, ..KeyValue::default() };
    }
    (key, value.encode_to_vec())
}

impl<'a> Export<'a> {
    pub(crate) fn new(
        map: &'a MapView,
        compacted: u64,
        users: &'a Users,
        cluster: u128,
        date_ms: u64,
    ) -> Self {
        // Cap the compacted revision at the current revision. If it were higher, etcd would
        // continue numbering revisions from there.
        let compacted = compacted.min(map.revision());
        Self { map, error: RefCell::default(), compacted, users, cluster, date_ms }
    }

    /// Computes the layout of the file. This reads all records, so it takes about as long as
    /// writing the file.
    pub(crate) fn layout(&self, sink: &mut dyn Write) -> io::Result<Layout> {
        let buckets = self.user_buckets().into_iter().chain(self.map_buckets());
        self.check_read_error(Layout::of(buckets, sink))
    }

    /// Writes the file, given the result of [`Self::layout`].
    pub(crate) fn write(&self, layout: Layout, to: &mut dyn Write) -> io::Result<()> {
        let buckets = self.user_buckets().into_iter().chain(self.map_buckets());
        self.check_read_error(layout.write(buckets, to))
    }

    /// Returns the saved error if reading the store failed, and `result` otherwise.
    fn check_read_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        match self.error.take() {
            Some(error) => Err(error),
            None => result,
        }
    }

    fn map_buckets(&self) -> [Bucket<'_>; 3] {
        let records = self.map.all_records().map_while(|record| match record {
            Ok(record) => Some(record),
            Err(error) => {
                *self.error.borrow_mut() = Some(error);
                None
            }
        });
        let changes = records.scan((0, 0), |(revision, sub_revision), record| {
            *sub_revision = if *revision == record.mod_revision() { *sub_revision + 1 } else { 0 };
            *revision = record.mod_revision();
            Some(encode_change(*sub_revision, &record))
        });
        let leases = self.map.leases().map(|(id, ttl_ms)| {
            let ttl = ttl_ms.div_ceil(1000).cast_signed();
            let lease = StoredLease { id: id.cast_signed(), ttl, remaining_ttl: 0 };
            (id.to_be_bytes().to_vec(), lease.encode_to_vec())
        });
        let compactions = COMPACTIONS.into_iter().filter(|_| self.compacted > 0);
        let meta = compactions.map(|name| (Vec::from(name), revision_key(self.compacted, 0)));
        // Keys must be sorted, and these come last.
        let meta = meta.chain([
            (CLUSTER_ID.into(), self.cluster.to_be_bytes().to_vec()),
            (SAVED_AT.into(), self.date_ms.to_be_bytes().to_vec()),
        ]);
        [("key", Box::new(changes)), ("lease", Box::new(leases)), ("meta", Box::new(meta))]
    }

    fn user_buckets(&self) -> [Bucket<'_>; 3] {
        let view = self.users.whole_view();
        let revision = self.users.revision().0;
        let auth = [
            (AUTH_ENABLED.into(), vec![view.auth_enabled_at.is_some().into()]),
            ("authRevision".into(), revision.to_be_bytes().into()),
        ];
        let roles = view.roles.iter().map(|(name, role)| {
            let mut permissions: Vec<_> = role.iter().filter_map(message_of).collect();
            permissions.sort_by(|one, next| one.key.cmp(&next.key));
            (name.clone().into(), StoredRole { name: name.clone(), permissions }.encode_to_vec())
        });
        let users = view.users.iter().map(|(name, user)| {
            let no_password = user.password_hash == User::NO_PASSWORD;
            let hash = if no_password { String::new() } else { user.password_hash.clone() };
            let stored = StoredUser {
                name: name.clone(),
                password_hash: Bytes::from(hash),
                roles: user.roles.iter().cloned().collect(),
                options: Some(Options { no_password }),
            };
            (name.clone().into(), stored.encode_to_vec())
        });
        [
            ("auth", Box::new(auth.into_iter())),
            ("authRoles", Box::new(roles)),
            ("authUsers", Box::new(users)),
        ]
    }
}
