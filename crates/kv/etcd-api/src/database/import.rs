//! Imports a database file or snapshot of etcd 3.4 to 3.7: its keys and leases become a [`Store`],
//! and its users and roles become [`Users`].

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Seek};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Buf;
use prost::Message;
use raftwright::internal::{StateFiles, Users};
use raftwright_protocol::users::{ROOT_ROLE, User, UsersView};
use raftwright_protocol::{UserId, fill};
use raftwright_store::{CHANGE_BYTES_MAX, KEY_BYTES_MAX, MapImport, RecordMeta, Storage, Store};

use super::bolt_reader::BoltReader;
pub use super::bolt_reader::{FileHash, is_database};
use super::members::StoredMember;
use super::replay::{Alarms, Auth, LogTail, Replay};
use super::{AUTH_ENABLED, CLUSTER_ID, COMPACTIONS, DELETION, SAVED_AT, corrupt};
use crate::convert::permission_of;
use crate::messages::auth_permission::Type;
use crate::messages::{
    AlarmMember, AlarmType, AuthPermission, KeyValue, StoredLease, StoredRole, StoredUser,
};
use crate::password::checked_hash;
use raftwright_handlers::lease::{TTL_MAX, TTL_MIN};

/// The supported values of `storageVersion`. etcd versions before 3.6 do not write this key.
const VERSIONS: [&str; 4] = ["", "3.5.0", "3.6.0", "3.7.0"];

/// Size of an encoded revision: main revision (8 bytes), `_`, and sub revision (8 bytes).
const REVISION_BYTES: usize = 17;

/// The state imported from an etcd database.
///
/// The result depends only on the file and the import options, so members that import the same file
/// independently get the same state.
#[derive(Debug)]
pub struct Imported {
    /// Keys and leases.
    pub store: Store,
    /// Users and roles.
    pub users: Users,
    /// The hash of the file, which identifies it.
    pub file: FileHash,
    /// Whether the `CORRUPT` alarm is active. etcd raises it when the data of its members differs.
    pub has_corrupt_alarm: bool,
    /// The ID of the Raftwright cluster that exported the data, or 0 if there is none.
    pub cluster: u128,
    /// When that cluster exported the data.
    pub saved_at: Option<SystemTime>,
    /// Whether the newest revision is the result of `etcdutl snapshot restore --bump-revision`.
    pub is_bumped: bool,
}

/// An open etcd database. Each bucket can be read only once, so do not call a reading method twice.
pub struct Database<'a, R> {
    reader: BoltReader<'a, R>,
    /// The hash of the file. It is empty after [`Self::open_with_wal`].
    file: FileHash,
    pub(super) meta: MetaBucket,
    /// The later log entries, which [`Self::import`] applies. There are none by default.
    pub tail: LogTail,
    /// The seed from which user IDs are derived. It defaults to part of the file's hash.
    ///
    /// All members must derive the same IDs. If they import different files with the same content,
    /// they must set this field to a common value.
    pub origin: u64,
    /// The directory and storage settings for the files of the imported store. If `None`, the store
    /// is built in memory.
    pub files: Option<(StateFiles, Arc<Storage>)>,
}

/// The contents of the `meta` bucket.
#[derive(Default)]
pub(super) struct MetaBucket {
    /// The compacted revision: etcd may have discarded the history up to this revision.
    compacted: u64,
    /// Index of the last log entry that etcd applied to the database.
    pub(super) consistent_index: u64,
    /// See [`Imported::cluster`].
    cluster: u128,
    saved_at: Option<SystemTime>,
}

impl<'a, R: Read + Seek> Database<'a, R> {
    /// Opens a database. While the file is read, `progress` receives the number of bytes read so
    /// far and an upper bound for the total.
    pub fn open(file: R, progress: &'a mut dyn FnMut(u64, u64)) -> io::Result<Self> {
        let (reader, file) = BoltReader::open(file, progress)?;
        let origin = file.hash.clone().get_u64();
        Ok(Self { file, origin, ..Self::of_reader(reader)? })
    }

    /// Like [`Self::open`], for the database of a data directory. The file is not hashed, and its
    /// last transaction may be torn, so [`Self::tail`] must be set before an import.
    pub fn open_with_wal(file: R, progress: &'a mut dyn FnMut(u64, u64)) -> io::Result<Self> {
        Self::of_reader(BoltReader::open_with_wal(file, progress)?)
    }

    fn of_reader(mut reader: BoltReader<'a, R>) -> io::Result<Self> {
        if !reader.has("key") || !reader.has("meta") {
            return Err(corrupt("the file is a bbolt database, but it lacks etcd's buckets"));
        }
        let meta = read_meta(&mut reader)?;
        let (file, tail) = (FileHash::default(), LogTail::default());
        Ok(Self { reader, file, meta, tail, origin: 0, files: None })
    }

    /// Reads the whole database into a new store, and applies [`Self::tail`].
    ///
    /// # Errors
    /// | kind | cause |
    /// |---|---|
    /// | `InvalidData` | the file is corrupt |
    /// | `Unsupported` | the file or a log entry was written by a newer version of etcd |
    /// | `QuotaExceeded` | the keys need more than `quota` bytes |
    /// | `InvalidInput` | a key, user or role exceeds a limit |
    /// | `StorageFull` | there is no disk space left for [`Self::files`] |
    pub fn import(mut self, keeps_history: bool, quota: u64) -> io::Result<Imported> {
        let mut map = MapImport::new(self.meta.compacted, keeps_history, quota)?;
        if let Some((dir, storage)) = self.files.take() {
            map = map.with_files(dir, &storage);
        }
        let auth = read_auth(&mut self.reader, self.origin)?;
        let (alarms, version) = (self.alarms()?, self.cluster_version()?);
        self.reader.visit("lease", |_, lease| add_lease(&mut map, StoredLease::decode(lease)?))?;
        let bumped_to = self.add_changes(&mut map)?;

        let Self {
            meta: MetaBucket { compacted, cluster, saved_at, .. }, origin, tail, file, ..
        } = self;
        let mut replay = Replay { map, auth, alarms, compacted, version, origin };
        replay.apply_all(&tail)?;
        let Replay { map, mut auth, alarms, .. } = replay;
        auth.users.continue_from_revision(auth.revision);
        let has_corrupt_alarm = alarms.has(AlarmType::Corrupt);
        let store = map.finish()?;
        let is_bumped = bumped_to == Some(store.revision());
        Ok(Imported {
            store,
            users: auth.users,
            file,
            has_corrupt_alarm,
            cluster,
            saved_at,
            is_bumped,
        })
    }

    /// Returns a hash of everything that affects an import. It does not depend on how the data is
    /// laid out in the file.
    ///
    /// # Errors
    /// Returns `InvalidInput` if a key or a value is too large to be imported.
    pub fn content_hash(mut self) -> io::Result<u128> {
        let mut hash = Context::new(&SHA256);
        hash.update(&self.meta.compacted.to_be_bytes());
        // Members of different releases compare this hash, so its input must not change.
        if self.meta.cluster != 0 {
            hash.update(&self.meta.cluster.to_be_bytes());
        }
        for bucket in ["alarm", "auth", "authRoles", "authUsers", "cluster", "key", "lease"] {
            self.reader.visit(bucket, |key, value| {
                if bucket == "key" && value.len() > KEY_BYTES_MAX {
                    check_size(&KeyValue::decode(value.clone())?)?;
                }
                for part in [bucket.as_bytes(), &key, &value] {
                    hash.update(&(part.len() as u64).to_be_bytes());
                    hash.update(part);
                }
                Ok(())
            })?;
        }
        Ok(hash.finish().as_ref().get_u128())
    }

    /// Reads the member list. Before etcd 3.6, it can be outdated.
    pub(super) fn members(&mut self) -> io::Result<Vec<StoredMember>> {
        let mut members = Vec::new();
        self.reader.visit("members", |_, member| {
            members.push(serde_json::from_slice(&member)?);
            Ok(())
        })?;
        Ok(members)
    }

    pub(super) fn alarms(&mut self) -> io::Result<Alarms> {
        let mut alarms = Alarms::default();
        self.reader.visit("alarm", |alarm, _| {
            let alarm = AlarmMember::decode(alarm)?;
            alarms.0.insert((alarm.alarm(), alarm.member_id));
            Ok(())
        })?;
        Ok(alarms)
    }

    /// Reads the oldest version among the members, such as `3.5.0`. It is empty if the cluster has
    /// not run yet.
    pub(super) fn cluster_version(&mut self) -> io::Result<String> {
        let mut version = String::new();
        self.reader.visit("cluster", |key, value| {
            if key == "clusterVersion" {
                version = String::from_utf8_lossy(&value).into();
            }
            Ok(())
        })?;
        Ok(version)
    }

    /// Reads the users and roles.
    pub(super) fn users(&mut self) -> io::Result<Users> {
        Ok(read_auth(&mut self.reader, self.origin)?.users)
    }

    /// Adds each put and each deletion to `map`, in revision order. Returns the last revision to
    /// which etcdutl has bumped the database, if any.
    fn add_changes(&mut self, map: &mut MapImport) -> io::Result<Option<u64>> {
        let mut bumped_to = None;
        let mut newest = self.meta.compacted.max(1);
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
                // Skip the placeholder with an empty key that
                // `etcdutl snapshot restore --bump-revision` writes at the revision that it marks
                // as compacted.
                [] if key.is_empty() && is_known => {
                    bumped_to = Some(revision);
                    Ok(())
                }
                [] if mod_revision.cast_unsigned() == revision && version > 0 => {
                    map.add_change(&key, &value, meta)
                }
                DELETION => map.add_change(&key, b"", RecordMeta::deleted_at(revision)),
                _ => Err(corrupt(format!("a change at revision {revision} is malformed"))),
            }
        })?;
        Ok(bumped_to)
    }
}

/// Decodes the revision at the start of `bytes`. Returns the main revision and the remaining bytes,
/// which may be a tombstone marker.
fn split_revision(bytes: &[u8]) -> io::Result<(u64, &[u8])> {
    let split = bytes.split_at_checked(REVISION_BYTES);
    let (mut revision, rest) = split.ok_or_else(|| corrupt("an encoded revision is too short"))?;
    Ok((revision.get_u64(), rest))
}

fn check_size(KeyValue { key, value, .. }: &KeyValue) -> io::Result<()> {
    if key.len() <= KEY_BYTES_MAX && key.len() + value.len() <= CHANGE_BYTES_MAX {
        return Ok(());
    }
    let start = key[..key.len().min(40)].escape_ascii();
    let what = format!("the key '{start}' is longer than 2 MiB, or takes more than 16 MiB");
    Err(io::Error::new(ErrorKind::InvalidInput, what))
}

/// Reads the `meta` bucket and checks that the storage version is supported.
fn read_meta(reader: &mut BoltReader<'_, impl Read + Seek>) -> io::Result<MetaBucket> {
    let mut meta = MetaBucket::default();
    reader.visit("meta", |key, value| {
        if COMPACTIONS.iter().any(|name| key == name) {
            meta.compacted = meta.compacted.max(split_revision(&value)?.0);
        } else if key == "consistent_index" {
            meta.consistent_index = (&value[..])
                .try_get_u64()
                .map_err(|_| corrupt("the value of consistent_index is too short"))?;
        } else if key == CLUSTER_ID {
            meta.cluster =
                (&value[..]).try_get_u128().map_err(|_| corrupt("the cluster ID is too short"))?;
        } else if key == SAVED_AT {
            let date_ms =
                (&value[..]).try_get_u64().map_err(|_| corrupt("the date is too short"))?;
            meta.saved_at = UNIX_EPOCH.checked_add(Duration::from_millis(date_ms));
        } else if key == "storageVersion" && !VERSIONS.iter().any(|known| value == known) {
            let what = format!("it has the storage format of etcd {}", value.escape_ascii());
            return Err(io::Error::new(ErrorKind::Unsupported, what));
        }
        Ok(())
    })?;
    Ok(meta)
}

/// Adds a lease to the store. Its countdown restarts, as it would after a restart of etcd: from the
/// remaining TTL if etcd saved one, and from the full TTL otherwise.
fn add_lease(map: &mut MapImport, lease: StoredLease) -> io::Result<()> {
    let left = if lease.remaining_ttl > 0 { lease.remaining_ttl } else { lease.ttl };
    let [ttl_ms, left_ms] =
        [lease.ttl, left].map(|seconds| seconds.clamp(TTL_MIN, TTL_MAX).cast_unsigned() * 1000);
    map.add_lease(lease.id.cast_unsigned(), ttl_ms, left_ms)
}

/// Reads the users and roles. User IDs are derived from `origin`, so that tokens issued by other
/// clusters are not valid in this one.
fn read_auth(reader: &mut BoltReader<'_, impl Read + Seek>, origin: u64) -> io::Result<Auth> {
    let above_limit = |what: String| io::Error::new(ErrorKind::InvalidInput, what);
    let mut roles = BTreeMap::new();
    let mut users = BTreeMap::new();
    let mut auth_enabled_at = None;
    let mut revision = 1;
    reader.visit("auth", |key, mut value| {
        if key == "authRevision" {
            revision = value.try_get_u64().map_err(|_| corrupt("authRevision is too short"))?;
        }
        match (key == AUTH_ENABLED, &*value) {
            (true, [1]) => auth_enabled_at = Some(raftwright_protocol::Index(0)),
            (true, [0]) | (false, _) => {}
            (true, _) => return Err(corrupt("the value of authEnabled is neither 0 nor 1")),
        }
        Ok(())
    })?;

    reader.visit("authRoles", |_, role| {
        let StoredRole { name, permissions } = StoredRole::decode(role)?;
        // etcd can store permissions with an empty key or an unknown type. They grant nothing in
        // etcd, so drop them.
        let has_effect =
            |one: &&AuthPermission| !one.key.is_empty() && Type::try_from(one.perm_type).is_ok();
        let permissions = permissions.iter().filter(has_effect).map(permission_of).collect();
        roles.insert(name, permissions);
        Ok(())
    })?;

    reader.visit("authUsers", |_, user| {
        let StoredUser { name, password_hash, roles: names, options } = StoredUser::decode(user)?;
        let exists = |role: &String| role == ROOT_ROLE || roles.contains_key(role);
        let roles = names.into_iter().filter(exists).collect();
        let password_hash = if options.unwrap_or_default().no_password {
            User::NO_PASSWORD.into()
        } else if password_hash.is_empty() {
            String::new()
        } else {
            checked_hash(&password_hash)
                .map_err(|why| above_limit(format!("user {name:?}: {why}")))?
        };
        let number = UserId::new_number(0, origin, &name);
        users.insert(name, fill!(User { number, roles, password_hash }));
        Ok(())
    })?;
    let users = Users::checked(fill!(UsersView { users, roles, auth_enabled_at }));
    Ok(Auth { users: users.map_err(above_limit)?, revision, is_bypassed: false })
}
