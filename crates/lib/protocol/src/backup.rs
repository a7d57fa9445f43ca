//! The replicated state of the continuous backup: its configuration, its writers, and the newest
//! point that is known to be restorable.
//!
//! All members have the same [`BackupState`], because it changes only through log entries. The
//! backup therefore does not depend on which member is the leader. The state contains no secrets.
//!
//! # Example
//!
//! ```text
//! index  term  change
//!     3     1  Configure    the members agree on s3://backups/shop
//!     4     1  Start        the backup gets the ID 7f3a
//!     5     1  AddWriter    the leader's objects carry the name 5.c0ffee00
//!    90     1  Verify       checkpoint 2 and the entries up to 88 were read back
//!   120     2               a new leader, so writer 5.c0ffee00 ends before entry 120
//!   121     2  AddWriter
//! ```
//!
//! If a copy of this cluster is started after entry 90, it commits a different writer. Each of the
//! two clusters then recognizes the objects of the other as foreign.

use std::fmt;

use bytes::{Buf, BufMut};
use prost::Message as _;
use raftwright_core::{Index, LogId};
use serde::{Deserialize, Serialize};

/// Maximum number of writers that the state remembers. There is about one per leader.
const WRITERS_MAX: usize = 256;

/// Where and how a cluster is backed up.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct BackupConfig {
    /// The backup target: an absolute directory path, or `s3://BUCKET/PREFIX`.
    #[prost(string, tag = "1")]
    pub target: String,
    /// Fingerprint of the encryption key, or an empty string if the backup is not encrypted.
    #[prost(string, tag = "2")]
    pub key: String,
    /// How far back point-in-time recovery is possible, in milliseconds of cluster time.
    #[prost(uint64, tag = "3")]
    pub retention_ms: u64,
    /// Interval between uploads of log entries, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub interval_ms: u64,
}

impl BackupConfig {
    /// Returns `true` if both configurations have the same target and key, so that a change from one
    /// to the other continues the same backup.
    #[must_use]
    pub fn has_same_place(&self, other: &Self) -> bool {
        self.target == other.target && self.key == other.key
    }
}

/// The backup settings that one member was started with. They take effect only when the leader
/// commits them as the cluster's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "mode", rename_all = "snake_case")]
pub enum LocalBackup {
    /// The member was told that the cluster should have no backup.
    Off,
    /// The member was given a backup target.
    On {
        /// The configuration that the member asks for.
        config: BackupConfig,
        /// Whether the member was explicitly told not to encrypt. A key that is merely missing
        /// never turns encryption off.
        is_plain_text_wanted: bool,
    },
    /// The member has no backup settings. It never uploads, and never turns the backup off.
    #[default]
    #[serde(other)]
    Unset,
}

impl LocalBackup {
    /// Returns the configuration that the member asks for, if it has a backup target.
    #[must_use]
    pub const fn config(&self) -> Option<&BackupConfig> {
        match self {
            Self::On { config, .. } => Some(config),
            Self::Off | Self::Unset => None,
        }
    }

    /// Returns why these settings rule out that the member uploads a backup with the configuration
    /// `cluster`, or `None` if they do not.
    #[must_use]
    pub fn obstacle(&self, cluster: &BackupConfig) -> Option<&'static str> {
        match self {
            Self::Unset => Some("it was started without --backup (RAFT_BACKUP)"),
            Self::Off => Some("it was started with --backup (RAFT_BACKUP) off"),
            Self::On { config, .. } if config.key == cluster.key || cluster.key.is_empty() => None,
            Self::On { config, .. } if config.key.is_empty() => {
                Some("the backup is encrypted, but it has no backup key")
            }
            Self::On { .. } => {
                Some("its --backup-key (RAFT_BACKUP_KEY) is not the key of the backup")
            }
        }
    }
}

/// The latest result of a member's *takeover check*, which tests whether the member could write the
/// cluster's backup if it became the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// No check of the current target has finished.
    Pending,
    /// The check passed.
    Passed {
        /// Milliseconds since the check finished.
        age_ms: u64,
    },
    /// The check failed.
    Failed,
}

/// What a member tells the other members about its part in the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupReport {
    /// The member's settings.
    pub local: LocalBackup,
    /// The result of the member's takeover check.
    pub check: CheckResult,
}

/// Identifies the leader that wrote an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub struct Writer {
    /// Index of the log entry that added this writer.
    #[prost(uint64, tag = "1")]
    pub since: u64,
    /// A random number, which distinguishes the writers of two copies of a cluster.
    #[prost(fixed32, tag = "2")]
    pub tag: u32,
}

/// A writer of this cluster, and the part of the log that it can have uploaded.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
struct Tenure {
    #[prost(message, required, tag = "1")]
    writer: Writer,
    #[prost(uint64, tag = "2")]
    term: u64,
    /// The first index that the writer cannot have uploaded. `None` while it is still writing.
    #[prost(uint64, optional, tag = "3")]
    until: Option<u64>,
}

/// A point for which every object that a restore needs has been read back from the backup target.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct VerifiedPoint {
    /// Number of the checkpoint from which the point can be reached.
    #[prost(uint32, tag = "1")]
    pub checkpoint: u32,
    /// Whether the point can also be reached from the preceding checkpoint, which shares no chunk
    /// with `checkpoint`.
    #[prost(bool, tag = "2")]
    pub has_spare: bool,
    /// Index of the last log entry that the point includes.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// Revision of the state, or 0 if it is unknown or the state machine has no revisions.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    /// Date of the point, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "5")]
    pub date_ms: u64,
    /// Cluster time of the point, in milliseconds.
    #[prost(uint64, tag = "6")]
    pub time_ms: u64,
}

/// The backup that a newer backup takes the place of.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Predecessor {
    /// ID of the older backup.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The highest log index in the names of its objects when the newer backup started. If that
    /// grows, another cluster is still writing the older backup.
    #[prost(uint64, tag = "2")]
    pub end: u64,
}

/// A backup that the cluster has left because it contains an object that the cluster did not write.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Abandoned {
    /// ID of that backup.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Name of the foreign object.
    #[prost(string, tag = "2")]
    pub object: String,
    /// Whether the object is valid, and so has changes that this cluster lacks. A copy of this
    /// cluster wrote it, or this cluster has lost entries in a reset or a recovery.
    #[prost(bool, tag = "3")]
    pub has_other_changes: bool,
    /// Cluster time at which the backup was left, in milliseconds.
    #[prost(uint64, tag = "4")]
    pub time_ms: u64,
    /// Number of backups that were left for the same kind of reason shortly before.
    #[prost(uint32, tag = "5")]
    pub repeats: u32,
}

/// The start of a new backup in the configured target.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BackupStart {
    /// A random ID. Its 16 hexadecimal digits are the name of the backup's folder.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The backup that a restore should no longer choose.
    #[prost(message, optional, tag = "2")]
    pub replaces: Option<Predecessor>,
    /// The backup that was left for this one, if a foreign object is the reason.
    #[prost(message, optional, tag = "3")]
    pub abandoned: Option<Abandoned>,
}

/// A change of the [`BackupState`]. Only the leader proposes changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupChange {
    /// Replaces the configuration. `None` turns the backup off. Another target or key ends the
    /// current backup.
    Configure(Option<BackupConfig>),
    /// Starts a new backup.
    Start(BackupStart),
    /// Adds a writer to the backup `id`, unless another backup has started.
    AddWriter {
        /// ID of the backup.
        id: u64,
        /// The writer's [random number](Writer::tag).
        tag: u32,
    },
    /// Replaces the verified point of the backup `id`, unless another backup has started.
    Verify {
        /// ID of the backup.
        id: u64,
        /// The new point, or `None` if no point is known to be restorable.
        point: Option<VerifiedPoint>,
    },
}

/// Protobuf encoding of a [`BackupChange`].
#[derive(prost::Message)]
struct ChangeBody {
    /// The variant: 1 is `Configure`, 2 is `Start`, 3 is `AddWriter` and 4 is `Verify`.
    #[prost(uint32, tag = "1")]
    kind: u32,
    #[prost(message, optional, tag = "2")]
    config: Option<BackupConfig>,
    #[prost(message, optional, tag = "3")]
    start: Option<BackupStart>,
    #[prost(fixed64, tag = "4")]
    id: u64,
    #[prost(fixed32, tag = "5")]
    tag: u32,
    #[prost(message, optional, tag = "6")]
    point: Option<VerifiedPoint>,
}

impl BackupChange {
    /// Encodes the payload of a `Kind::BACKUP` entry that is appended at the cluster time `time_ms`.
    #[must_use]
    pub fn encode(&self, time_ms: u64) -> Vec<u8> {
        let empty = ChangeBody::default();
        let body = match self.clone() {
            Self::Configure(config) => ChangeBody { kind: 1, config, ..empty },
            Self::Start(start) => ChangeBody { kind: 2, start: Some(start), ..empty },
            Self::AddWriter { id, tag } => ChangeBody { kind: 3, id, tag, ..empty },
            Self::Verify { id, point } => ChangeBody { kind: 4, id, point, ..empty },
        };
        let mut payload = Vec::new();
        payload.put_u64_le(time_ms);
        payload.extend(body.encode_to_vec());
        payload
    }

    /// Decodes the output of [`Self::encode`] into the change and the cluster time. Returns `None`
    /// if the payload is malformed.
    #[must_use]
    pub fn decode(mut payload: &[u8]) -> Option<(Self, u64)> {
        let time_ms = payload.try_get_u64_le().ok()?;
        let ChangeBody { kind, config, start, id, tag, point } =
            ChangeBody::decode(payload).ok()?;
        let change = match kind {
            1 => Self::Configure(config),
            2 => Self::Start(start?),
            3 => Self::AddWriter { id, tag },
            4 => Self::Verify { id, point },
            _ => return None,
        };
        Some((change, time_ms))
    }
}

/// Describes the change in a few words.
impl fmt::Display for BackupChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Configure(None) => f.write_str("turn off"),
            Self::Configure(Some(BackupConfig { target, key, retention_ms, interval_ms })) => {
                let key = if key.is_empty() { "none" } else { key };
                write!(
                    f,
                    "configure {target}, key {key}, retention {retention_ms} ms, interval \
                     {interval_ms} ms"
                )
            }
            Self::Start(start) => write!(f, "start {:016x}", start.id),
            Self::AddWriter { id, tag } => write!(f, "add writer {tag:08x} to {id:016x}"),
            Self::Verify { id, point: Some(point) } => {
                write!(f, "verify {id:016x} up to entry {}", point.index)
            }
            Self::Verify { id, point: None } => write!(f, "withdraw the point of {id:016x}"),
        }
    }
}

/// The replicated state of a cluster's continuous backup.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct BackupState {
    /// The configuration, or `None` if the cluster has no backup.
    #[prost(message, optional, tag = "1")]
    pub config: Option<BackupConfig>,
    /// The backup that is being written, or `None` if the leader has yet to start one.
    #[prost(message, optional, tag = "2")]
    pub current: Option<BackupStart>,
    /// ID of the last backup that ended because of a new configuration or a restore.
    #[prost(fixed64, optional, tag = "3")]
    pub previous: Option<u64>,
    /// The writers of the current backup, oldest first.
    #[prost(message, repeated, tag = "4")]
    tenures: Vec<Tenure>,
    /// The newest verified point of the current backup.
    #[prost(message, optional, tag = "5")]
    pub verified: Option<VerifiedPoint>,
    /// Cluster time of the oldest change that the verified point lacks, in milliseconds. `None` if
    /// it lacks none.
    #[prost(uint64, optional, tag = "6")]
    pub unverified_since_ms: Option<u64>,
    /// Whether the most recent configuration had a key. This outlasts the configuration, so that a
    /// missing key does not turn encryption off after a restore or after a time without a backup.
    #[prost(bool, tag = "7")]
    pub was_encrypted: bool,
    /// If this cluster was recovered from a surviving member and has not started its own backup yet,
    /// the last entry that the member had. The previous backup may have more.
    #[prost(message, optional, tag = "8")]
    pub recovered_at: Option<LastEntry>,
}

/// The last log entry of the member from which a cluster was recovered.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct LastEntry {
    /// Index of the entry.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Term of the entry.
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

impl LastEntry {
    /// Returns `true` if a log that ends with this entry lacks the committed entry `other`. A deposed
    /// leader's log can be long enough and still lack it.
    #[must_use]
    pub const fn lacks(self, other: LogId) -> bool {
        self.index < other.index.0 || self.term < other.term.0
    }
}

impl BackupState {
    /// Returns the ID of the backup that is being written.
    #[must_use]
    pub fn id(&self) -> Option<u64> {
        self.current.as_ref().map(|current| current.id)
    }

    /// Returns the writer that was added last, unless its term has ended.
    #[must_use]
    pub fn active_writer(&self) -> Option<Writer> {
        self.tenures.last().filter(|tenure| tenure.until.is_none()).map(|tenure| tenure.writer)
    }

    /// Returns `true` if `writer` belongs to this cluster, and can have uploaded the entry `index`.
    #[must_use]
    pub fn is_own(&self, writer: Writer, index: Index) -> bool {
        match self.tenures.iter().rfind(|tenure| tenure.writer == writer) {
            Some(tenure) => tenure.until.is_none_or(|until| index.0 < until),
            // The oldest writers are forgotten. A copy of the cluster from so long ago does not
            // know the newer writers, and so never writes to this backup.
            None if self.tenures.len() == WRITERS_MAX => {
                writer.since.max(index.0) < self.tenures[0].writer.since
            }
            None => false,
        }
    }

    /// Returns `true` if applying `change` would be pointless, because it has been applied or is
    /// about another backup.
    #[must_use]
    pub fn reflects(&self, change: &BackupChange) -> bool {
        match change {
            BackupChange::Configure(config) => self.config == *config,
            BackupChange::Start(start) => self.config.is_none() || self.id() == Some(start.id),
            BackupChange::AddWriter { id, tag } => {
                self.id() != Some(*id) || self.active_writer().is_some_and(|it| it.tag == *tag)
            }
            BackupChange::Verify { id, point } => self.id() != Some(*id) || self.verified == *point,
        }
    }

    /// Applies the change in the entry `at`. `time_ms` is the cluster time, and `last_change` is
    /// the index of the last entry that changed the cluster's data.
    pub fn apply(&mut self, change: BackupChange, at: LogId, time_ms: u64, last_change: Index) {
        if self.reflects(&change) {
            return;
        }
        match change {
            BackupChange::Configure(config) => {
                let both = config.as_ref().zip(self.config.as_ref());
                if !both.is_some_and(|(new, old)| new.has_same_place(old)) {
                    self.end_backup(time_ms);
                }
                match &config {
                    Some(config) => self.was_encrypted = !config.key.is_empty(),
                    None => self.unverified_since_ms = None,
                }
                self.config = config;
            }
            BackupChange::Start(start) => {
                self.end_backup(time_ms);
                self.current = Some(start);
                self.recovered_at = None;
            }
            BackupChange::AddWriter { tag, .. } => {
                self.end_tenure(at.index);
                if self.tenures.len() == WRITERS_MAX {
                    self.tenures.remove(0);
                }
                let writer = Writer { since: at.index.0, tag };
                self.tenures.push(Tenure { writer, term: at.term.0, until: None });
            }
            BackupChange::Verify { point, .. } => {
                let since_ms = self.unverified_since_ms.unwrap_or(time_ms);
                let old_index = self.verified.map_or(0, |old| old.index);
                self.unverified_since_ms = match point {
                    None => Some(since_ms),
                    Some(point) if point.index >= last_change.0 => None,
                    Some(point) if point.index >= old_index => Some(since_ms.max(point.time_ms)),
                    Some(point) => Some(since_ms.min(point.time_ms)),
                };
                self.verified = point;
            }
        }
    }

    /// Returns `true` if [`Self::note_entry`] would change the state. This lets a caller share the
    /// state without copying it for every entry.
    #[must_use]
    pub fn is_affected_by(&self, at: LogId, changes_data: bool) -> bool {
        self.ends_tenure(at)
            || (changes_data && self.config.is_some() && self.unverified_since_ms.is_none())
    }

    /// Records that the entry `at` is applied at the cluster time `time_ms`. It must be called for
    /// every entry that [affects](Self::is_affected_by) the state, before [`Self::apply`].
    pub fn note_entry(&mut self, at: LogId, time_ms: u64, changes_data: bool) {
        if self.ends_tenure(at) {
            self.end_tenure(at.index);
        }
        if changes_data && self.config.is_some() {
            self.unverified_since_ms.get_or_insert(time_ms);
        }
    }

    /// Returns the state for a new cluster that is restored or recovered from this cluster. It has
    /// no backup until its own members configure one.
    #[must_use]
    pub fn for_new_cluster(&self) -> Self {
        let previous = self.id().or(self.previous);
        let Self { was_encrypted, recovered_at, .. } = *self;
        Self { previous, was_encrypted, recovered_at, ..Self::default() }
    }

    fn ends_tenure(&self, at: LogId) -> bool {
        self.tenures.last().is_some_and(|it| it.until.is_none() && it.term != at.term.0)
    }

    fn end_tenure(&mut self, until: Index) {
        if let Some(tenure) = self.tenures.last_mut() {
            tenure.until.get_or_insert(until.0);
        }
    }

    /// Ends the current backup at the cluster time `time_ms`. The leader then starts a new one that
    /// replaces it.
    pub fn end_backup(&mut self, time_ms: u64) {
        self.previous = self.current.take().map(|current| current.id).or(self.previous);
        self.tenures.clear();
        self.verified = None;
        self.unverified_since_ms.get_or_insert(time_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POINT: VerifiedPoint = VerifiedPoint {
        checkpoint: 1,
        has_spare: false,
        index: 10,
        revision: 4,
        date_ms: 99,
        time_ms: 700,
    };

    fn config(target: &str, retention_ms: u64) -> BackupChange {
        let (target, key) = (target.into(), "k1".into());
        BackupChange::Configure(Some(BackupConfig { target, key, retention_ms, interval_ms: 1 }))
    }

    fn start() -> BackupChange {
        BackupChange::Start(BackupStart { id: 7, ..BackupStart::default() })
    }

    /// Returns a state with the backup 7, whose writer was added at index 5 in term 1.
    fn started() -> BackupState {
        let mut state = BackupState::default();
        let changes = [config("/a", 1), start(), BackupChange::AddWriter { id: 7, tag: 9 }];
        for (index, change) in (3..).zip(changes) {
            state.apply(change, LogId::new(index, 1), 100, Index(3));
        }
        state
    }

    #[test]
    fn every_change_survives_encoding() {
        for change in [
            config("/a", 1),
            BackupChange::Configure(None),
            start(),
            BackupChange::AddWriter { id: 7, tag: 9 },
            BackupChange::Verify { id: 7, point: Some(POINT) },
            BackupChange::Verify { id: 7, point: None },
        ] {
            assert_eq!(BackupChange::decode(&change.encode(5)), Some((change, 5)));
        }
        assert_eq!(BackupChange::decode(&[0; 8]), None);
    }

    #[test]
    fn a_backup_writer_is_active_only_during_its_term() {
        let mut state = started();
        let writer = state.active_writer().unwrap();
        assert!(!state.is_affected_by(LogId::new(6, 1), false));
        state.note_entry(LogId::new(20, 2), 100, false);
        assert_eq!(state.active_writer(), None);
        assert!(state.is_own(writer, Index(19)) && !state.is_own(writer, Index(20)));
        assert!(!state.is_own(Writer { tag: 8, ..writer }, Index(6)));
    }

    #[test]
    fn the_age_counts_from_the_oldest_change_that_is_not_verified() {
        let mut state = started();
        let mut verify = |point, last_change| {
            let change = BackupChange::Verify { id: 7, point };
            state.apply(change, LogId::new(30, 1), 900, Index(last_change));
            state.unverified_since_ms
        };
        assert_eq!(verify(Some(POINT), 11), Some(700));
        assert_eq!(verify(Some(VerifiedPoint { index: 11, ..POINT }), 11), None);
        assert_eq!(verify(Some(POINT), 11), Some(700), "the newer point was lost");
        assert_eq!(verify(None, 11), Some(700));
    }

    #[test]
    fn only_a_new_target_or_key_starts_a_new_backup() {
        let mut state = started();
        state.apply(config("/a", 2), LogId::new(6, 1), 100, Index(3));
        assert_eq!(state.id(), Some(7));
        state.apply(config("/b", 2), LogId::new(7, 1), 100, Index(3));
        assert_eq!((state.id(), state.previous, state.active_writer()), (None, Some(7), None));
    }

    #[test]
    fn a_log_lacks_an_entry_with_a_higher_index_or_a_higher_term() {
        let last = LastEntry { index: 10, term: 2 };
        for (index, term, lacks) in [(5, 1, false), (10, 2, false), (11, 2, true), (9, 3, true)] {
            assert_eq!(last.lacks(LogId::new(index, term)), lacks, "entry {index} of term {term}");
        }
    }

    #[test]
    fn a_new_cluster_keeps_only_the_previous_backup_id_and_the_encryption_flag() {
        let expected =
            BackupState { previous: Some(7), was_encrypted: true, ..BackupState::default() };
        assert_eq!(started().for_new_cluster(), expected);
    }
}
