//! Reads the database of etcd 3.4 to 3.7 into a store and its users.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Seek};
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Buf, Bytes};
use prost::Message;
use raftwright::state_machine::StateFiles;
use raftwright::users::{Permissions, ROOT_ROLE, User, Users, UsersView};
use raftwright_protocol::{UserId, fill};
use raftwright_store::{MapImport, RecordMeta, Storage, Store};

use super::bolt_reader::BoltReader;
pub use super::bolt_reader::{FileHash, is_database};
use super::{AUTH_ENABLED, COMPACTIONS, DELETION, damaged};
use crate::convert::permission_of;
use crate::messages::auth_permission::Type;
use crate::messages::{
    AlarmMember, AlarmType, AuthPermission, KeyValue, StoredLease, StoredRole, StoredUser,
};
use crate::password::checked_hash;
use crate::{TTL_MAX, TTL_MIN};

/// Values of `storageVersion` that are understood. Versions before 3.6 have none.
const VERSIONS: [&str; 4] = ["", "3.5.0", "3.6.0", "3.7.0"];

/// Bytes of a revision in a key or value.
const REVISION_BYTES: usize = 17;

/// The content of etcd's database. It depends only on the file and the options, so members can read it independently.
#[derive(Debug)]
pub struct Imported {
    /// Keys and leases.
    pub store: Store,
    /// Users and roles.
    pub users: Users,
    /// Identifies the file.
    pub file: FileHash,
    /// etcd has found that the data of its members differ.
    pub has_corrupt_alarm: bool,
}

/// What the members of etcd compare before they import a database.
#[derive(Debug)]
pub struct DatabaseSummary {
    /// Index of the last entry of etcd's log that the database has applied.
    pub consistent_index: u64,
    /// Hash of the keys with their history, the leases and the users, however they are arranged in the file.
    pub content: u128,
    /// Members of the cluster at that index.
    pub members: Vec<StoredMember>,
    /// etcd has found that the data of its members differ.
    pub has_corrupt_alarm: bool,
}

/// A member of etcd.
#[derive(Debug, serde::Deserialize)]
pub struct StoredMember {
    /// Its id.
    pub id: u64,
    /// URLs at which the other members reach it.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    /// It has no vote.
    #[serde(rename = "isLearner", default)]
    pub is_learner: bool,
}

/// An open database, each of whose parts can be read once.
pub struct Database<'a, R> {
    reader: BoltReader<'a, R>,
    /// Checksum of the file.
    pub file: FileHash,
    /// Revision up to which etcd may have removed history.
    pub compacted: u64,
    consistent_index: u64,
    /// Number from which the ids of the users follow. It comes from the checksum, so members that read different files
    /// with the same content must set it.
    pub origin: u64,
    /// Place and sizes for the files of the imported store. Without them, it is built in memory.
    pub files: Option<(StateFiles, Arc<Storage>)>,
}

impl<'a, R: Read + Seek> Database<'a, R> {
    /// Opens a database. `progress` gets the bytes that are read, and those that are to be read.
    pub fn open(file: R, progress: &'a mut dyn FnMut(u64, u64)) -> io::Result<Self> {
        let (mut reader, file) = BoltReader::open(file, progress)?;
        if !reader.has("key") || !reader.has("meta") {
            return Err(damaged("it is a database of bbolt, but lacks the buckets of etcd"));
        }
        let (compacted, consistent_index) = read_meta(&mut reader)?;
        let origin = file.hash.clone().get_u64();
        Ok(Self { reader, file, compacted, consistent_index, origin, files: None })
    }

    /// Reads all of the database.
    ///
    /// # Errors
    /// | kind | cause |
    /// |---|---|
    /// | `InvalidData` | the file is damaged |
    /// | `Unsupported` | it is of a newer etcd |
    /// | `QuotaExceeded` | the keys take more than `quota` bytes |
    /// | `InvalidInput` | a key, user or role is above a limit |
    /// | `StorageFull` | [`Self::files`] has no room |
    pub fn import(mut self, keeps_history: bool, quota: u64) -> io::Result<Imported> {
        let mut map = MapImport::new(self.compacted, keeps_history, quota)?;
        if let Some((place, storage)) = self.files.take() {
            map = map.with_files(place, &storage);
        }
        let users = self.users()?;
        let has_corrupt_alarm = self.has_corrupt_alarm()?;
        self.reader.visit("lease", |_, lease| add_lease(&mut map, StoredLease::decode(lease)?))?;
        self.visit_changes(|key, value, meta| map.add_change(key, value, meta))?;
        Ok(Imported { store: map.finish()?, users, file: self.file, has_corrupt_alarm })
    }

    /// Reads all of the database, and keeps only a summary.
    pub fn summarize(mut self) -> io::Result<DatabaseSummary> {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.compacted.to_be_bytes());
        for bucket in ["auth", "authRoles", "authUsers", "key", "lease"] {
            self.reader.visit(bucket, |key, value| {
                for part in [bucket.as_bytes(), &key, &value] {
                    hash.update(&(part.len() as u64).to_be_bytes());
                    hash.update(part);
                }
                Ok(())
            })?;
        }
        Ok(DatabaseSummary {
            consistent_index: self.consistent_index,
            content: hash.finish().as_ref().get_u128(),
            members: self.members()?,
            has_corrupt_alarm: self.has_corrupt_alarm()?,
        })
    }

    /// Reads the members of etcd's cluster.
    pub fn members(&mut self) -> io::Result<Vec<StoredMember>> {
        let mut members = Vec::new();
        self.reader.visit("members", |_, member| {
            members.push(serde_json::from_slice(&member)?);
            Ok(())
        })?;
        Ok(members)
    }

    fn has_corrupt_alarm(&mut self) -> io::Result<bool> {
        let mut is_found = false;
        self.reader.visit("alarm", |alarm, _| {
            is_found |= AlarmMember::decode(alarm)?.alarm() == AlarmType::Corrupt;
            Ok(())
        })?;
        Ok(is_found)
    }

    /// Reads the users and roles.
    pub fn users(&mut self) -> io::Result<Users> {
        read_users(&mut self.reader, self.origin)
    }

    /// Calls `visit` for each change in order, with the arguments of [`MapImport::add_change`].
    pub fn visit_changes(
        &mut self,
        mut visit: impl FnMut(&[u8], &[u8], RecordMeta) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut newest = self.compacted.max(1);
        self.reader.visit("key", |revision, change| {
            let (revision, mark) = split_revision(&revision)?;
            let KeyValue { key, value, create_revision, mod_revision, version, lease } =
                KeyValue::decode(change)?;
            let meta = RecordMeta {
                create_revision: create_revision.cast_unsigned(),
                mod_revision: mod_revision.cast_unsigned(),
                version: version.cast_unsigned(),
                lease: lease.cast_unsigned(),
            };
            let is_known = revision <= newest;
            newest = newest.max(revision);
            match mark {
                // `etcdutl snapshot restore --bump-revision` writes this at the revision that it marks as compacted.
                [] if key.is_empty() && is_known => Ok(()),
                [] if mod_revision.cast_unsigned() == revision && version > 0 => {
                    visit(&key, &value, meta)
                }
                DELETION => visit(&key, b"", RecordMeta::deleted_at(revision)),
                _ => Err(damaged(format!("a change at revision {revision} is malformed"))),
            }
        })
    }
}

/// Returns the number of a revision, and the bytes after the revision.
fn split_revision(bytes: &[u8]) -> io::Result<(u64, &[u8])> {
    let split = bytes.split_at_checked(REVISION_BYTES);
    let (mut revision, rest) = split.ok_or_else(|| damaged("a revision is too short"))?;
    Ok((revision.get_u64(), rest))
}

/// Checks the version, and returns the revision up to which etcd may have removed history, and the consistent index.
fn read_meta(reader: &mut BoltReader<'_, impl Read + Seek>) -> io::Result<(u64, u64)> {
    let mut compacted = 0;
    let mut consistent_index = 0;
    reader.visit("meta", |key, value| {
        if COMPACTIONS.iter().any(|name| key == name) {
            compacted = compacted.max(split_revision(&value)?.0);
        } else if key == "consistent_index" {
            consistent_index =
                (&value[..]).try_get_u64().map_err(|_| damaged("its index is too short"))?;
        } else if key == "storageVersion" && !VERSIONS.iter().any(|known| value == known) {
            let what = format!("it is of etcd {}", value.escape_ascii());
            return Err(io::Error::new(ErrorKind::Unsupported, what));
        }
        Ok(())
    })?;
    Ok((compacted, consistent_index))
}

/// Adds a lease. Its time begins again, as after a restart of etcd.
fn add_lease(map: &mut MapImport, lease: StoredLease) -> io::Result<()> {
    let left = if lease.remaining_ttl > 0 { lease.remaining_ttl } else { lease.ttl };
    let [ttl_ms, left_ms] =
        [lease.ttl, left].map(|seconds| seconds.clamp(TTL_MIN, TTL_MAX).cast_unsigned() * 1000);
    map.add_lease(lease.id.cast_unsigned(), ttl_ms, left_ms)
}

/// Reads users and roles. Their numbers follow from `origin`, so that logins of other clusters are not valid.
fn read_users(reader: &mut BoltReader<'_, impl Read + Seek>, origin: u64) -> io::Result<Users> {
    let above_limit = |what: String| io::Error::new(ErrorKind::InvalidInput, what);
    let mut roles = BTreeMap::new();
    let mut users = BTreeMap::new();
    let mut token_key = None;
    reader.visit("auth", |key, value| {
        match (key == AUTH_ENABLED, &*value) {
            // The first login creates the key.
            (true, [1]) => token_key = Some(Bytes::new()),
            (true, [0]) | (false, _) => {}
            (true, _) => return Err(damaged("it does not say whether logins are required")),
        }
        Ok(())
    })?;

    reader.visit("authRoles", |_, role| {
        let StoredRole { name, permissions } = StoredRole::decode(role)?;
        // etcd has stored such permissions, but they allow nothing there.
        let has_effect =
            |one: &&AuthPermission| !one.key.is_empty() && Type::try_from(one.perm_type).is_ok();
        let permissions = permissions.iter().filter(has_effect).map(permission_of).collect();
        roles.insert(name, Permissions(permissions));
        Ok(())
    })?;

    reader.visit("authUsers", |_, user| {
        let StoredUser { name, password_hash, roles: names, options } = StoredUser::decode(user)?;
        let exists = |role: &String| role == ROOT_ROLE || roles.contains_key(role);
        let roles = names.into_iter().filter(exists).collect();
        let password_hash =
            match options.unwrap_or_default().no_password || password_hash.is_empty() {
                true => String::new(),
                false => checked_hash(&password_hash)
                    .map_err(|why| above_limit(format!("user {name:?}: {why}")))?,
            };
        let number = UserId::new_number(0, origin, &name);
        users.insert(name, fill!(User { number, roles, password_hash }));
        Ok(())
    })?;
    Users::checked(fill!(UsersView { users, roles, token_key })).map_err(above_limit)
}
