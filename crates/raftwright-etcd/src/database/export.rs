//! Writes the keys with their history, the leases and the users as etcd's database.

use std::cell::RefCell;
use std::io::{self, Write};

use bytes::Bytes;
use prost::Message;
use raftwright::users::Users;
use raftwright_store::{MapView, Record};

use super::bolt::{Bucket, Layout};
use super::{AUTH_ENABLED, COMPACTIONS, DELETION};
use crate::convert::{key_value, message_of};
use crate::messages::{KeyValue, StoredLease, StoredRole, StoredUser};

/// The content of a database.
pub(crate) struct Export<'a> {
    map: &'a MapView,
    /// The error that has ended the records early.
    error: RefCell<Option<io::Error>>,
    /// Revision up to which the history is compacted, as etcd counts it; 0 if it is not.
    compacted: u64,
    users: &'a Users,
}

fn revision_key(revision: u64, place: u64) -> Vec<u8> {
    [&revision.to_be_bytes()[..], b"_", &place.to_be_bytes()].concat()
}

/// Returns key and value of a change, which has this place among those of its revision.
fn change(place: u64, record: &Record) -> (Vec<u8>, Vec<u8>) {
    let mut key = revision_key(record.mod_revision(), place);
    let mut value = key_value(record);
    if record.is_deleted() {
        key.extend(DELETION);
        value = KeyValue { key: value.key, ..KeyValue::default() };
    }
    (key, value.encode_to_vec())
}

impl<'a> Export<'a> {
    pub(crate) fn new(map: &'a MapView, compacted: u64, users: &'a Users) -> Self {
        // etcd would continue from a compacted revision that is above the newest one.
        Self { map, error: RefCell::default(), compacted: compacted.min(map.revision()), users }
    }

    /// Returns the layout of the file. This takes about as long as writing it.
    pub(crate) fn layout(&self, sink: &mut dyn Write) -> io::Result<Layout> {
        self.unless_unread(Layout::of(
            self.user_buckets().into_iter().chain(self.map_buckets()),
            sink,
        ))
    }

    pub(crate) fn write(&self, layout: Layout, to: &mut dyn Write) -> io::Result<()> {
        self.unless_unread(
            layout.write(self.user_buckets().into_iter().chain(self.map_buckets()), to),
        )
    }

    /// Returns the result, unless some records could not be read for it.
    fn unless_unread<T>(&self, result: io::Result<T>) -> io::Result<T> {
        self.error.take().map_or(result, Err)
    }

    fn map_buckets(&self) -> [Bucket<'_>; 3] {
        let records = self
            .map
            .all_records()
            .map_while(|it| it.map_err(|error| self.error.replace(Some(error))).ok());
        let changes = records.scan((0, 0), |(revision, place), record| {
            *place = if *revision == record.mod_revision() { *place + 1 } else { 0 };
            *revision = record.mod_revision();
            Some(change(*place, &record))
        });
        let leases = self.map.leases().map(|(id, ttl_ms)| {
            let ttl = ttl_ms.div_ceil(1000).cast_signed();
            let lease = StoredLease { id: id.cast_signed(), ttl, remaining_ttl: 0 };
            (id.to_be_bytes().to_vec(), lease.encode_to_vec())
        });
        let compactions = COMPACTIONS.into_iter().filter(|_| self.compacted > 0);
        let meta = compactions.map(|name| (name.into(), revision_key(self.compacted, 0)));
        [("key", Box::new(changes)), ("lease", Box::new(leases)), ("meta", Box::new(meta))]
    }

    fn user_buckets(&self) -> [Bucket<'_>; 3] {
        let view = self.users.whole_view();
        let revision = self.users.revision().0;
        let auth = [
            (AUTH_ENABLED.into(), vec![view.token_key.is_some().into()]),
            ("authRevision".into(), revision.to_be_bytes().into()),
        ];
        let roles = view.roles.iter().map(|(name, role)| {
            let mut permissions: Vec<_> = role.0.iter().filter_map(message_of).collect();
            permissions.sort_by(|one, next| one.key.cmp(&next.key));
            (name.clone().into(), StoredRole { name: name.clone(), permissions }.encode_to_vec())
        });
        let users = view.users.iter().map(|(name, user)| {
            let stored = StoredUser {
                name: name.clone(),
                password_hash: Bytes::from(user.password_hash.clone()),
                roles: user.roles.iter().cloned().collect(),
                options: Some(Default::default()),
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
