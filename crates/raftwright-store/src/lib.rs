//! The built-in state machine: a replicated text log, and a revisioned map.
//!
//! A command is an encoded [`Command`]. The simplest one is a [`message`] for the text log. Two
//! messages also make every server write a line: `count` shows the number of messages, and `print`
//! shows all of them. Both are stored and counted like any other message. A [`Txn`] changes the
//! map, which keeps its history for a while: a [`Query`] can read the state at an older revision,
//! and the changes since.
//!
//! A server gives the store a place for [files](FileStorage), into which the map grows beyond its memory.
//!
//! Applying a command is deliberately cheap. A `print` takes a shared [`View`] of the messages, which
//! another thread turns into text, and a snapshot shares all data.
//!
//! ```
//! use bytes::Bytes;
//! use raftwright_server::{Entry, LogId, Output, StateMachine};
//! use raftwright_store::{Answer, Command, Done, Store, Txn, message};
//!
//! let mut store = Store::default();
//! let mut apply = |index, command: Bytes| {
//!     let (id, mut output) = (LogId::new(index, 1), Output::new(true));
//!     store.apply(Entry::new(id, command, &mut output))
//! };
//! apply(3, message(b"I like beer."))?;
//! assert_eq!(apply(5, message(b"count"))?, "2");
//!
//! let answer = apply(7, Command::from(Txn::put("beer", "cold")).encode())?;
//! let done = vec![Done::Put];
//! assert_eq!(Answer::decode(&answer), Ok(Answer::Txn { revision: 2, succeeded: true, done }));
//! # Ok::<(), std::io::Error>(())
//! ```

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod admission;
mod alarms;
mod command;
mod lsm;
mod message_files;
mod messages;
mod mvcc;
mod permissions;
mod retention;
mod snapshot;
mod snapshot_codec;
pub mod standby;
mod status;
mod watch;

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use raftwright_server::{
    Answering, Authorization, Entry, Extensions, FileNeeds, FileStorage, Index, ListedFile,
    Maintenance, Output, Permissions, Queries, Show, Snapshot, StateFiles, StateMachine,
};

use admission::{adds_data, ends_refusal};
use alarms::Alarms;
use command::answer::encode_txn;
use command::parse_single_put;
use lsm::Spool;
use message_files::MessageFiles;
use mvcc::MvccMap;
use raftwright_server::disk_budget::reserve_for_import;
use retention::RevisionTimes;
use snapshot::StoreSnapshot;
use standby::{Standby, Step};

pub use command::answer::{ANSWER_BYTES_MAX, Answer, Done, FORMAT, Found, LeaseTtl, Query};
pub use command::compare::{Compare, Is, Test};
pub use command::outline::{outline, verb_and_key};
pub use command::refusal::Refusal;
pub use command::txn::{
    CHANGE_BYTES_MAX, COMMAND_OPS_MAX, KEY_BYTES_MAX, Keys, LARGE_OPS_MAX, NESTED_OPS_MAX,
    NESTING_MAX, OPS_MAX, Only, Op, Range, Txn,
};
pub use command::{
    COMMANDS_VERSION, Command, LEASE_FORMAT, MESSAGE_FORMAT, RENEWED_MAX, TXN_FORMAT, message,
};
pub use lsm::{ReadMode, Storage, StorageOptions};
pub use message_files::has_messages;
pub use messages::{Messages, View};
pub use mvcc::{
    BATCH_BYTES, BATCH_KEYS, Batch, KeyChange, Lease, MapImport, MapView, RECORD_BYTES, ReadError,
    ReadView, Record, RecordMeta, SizeOf,
};
pub use permissions::permits_txn;
pub use retention::Retention;
pub use status::StoreStatus;
pub use watch::{Watch, watcher};

/// Message that makes every server show the number of messages.
pub const COUNT: &[u8] = b"count";

/// Message that makes every server show all messages.
pub const PRINT: &[u8] = b"print";

/// Memory in bytes that a message takes in addition to its text.
pub const MESSAGE_BYTES: u64 = 4;

/// The text log and the map as a state machine.
///
/// The leader first checks a command against its own [`Limits`] (`admission.rs`). Once the command is committed,
/// every member applies it. The fields from `messages` to `staged` are replicated, and saved in snapshots.
#[derive(Debug, Default)]
pub struct Store {
    limits: Limits,
    storage: Arc<Storage>,
    /// The text log.
    messages: Messages,
    /// The files that have the older messages. Members differ in them.
    message_files: MessageFiles,
    /// Keys with their history, and leases.
    map: MvccMap,
    /// `NOSPACE` alarms. While there is one, the leader admits no command that grows the map.
    alarms: Alarms,
    /// `CORRUPT` alarms. While there is one, no key changes.
    fences: Alarms,
    /// `None` if the store never was a standby.
    standby: Option<Standby>,
    /// Records that a standby has received, but not yet added to the map.
    staged: Spool,
    /// Index and cluster time of the last command.
    index: Index,
    time_ms: u64,
    /// Bytes that the last command to grow the map wanted to add, if this member refused it; else 0.
    refused_bytes: AtomicU64,
    /// Bytes of the largest command that waits for a compaction to make room.
    awaited_bytes: AtomicU64,
    /// Cluster times of some revisions, for compaction by age.
    revision_times: RevisionTimes,
}

/// Size limits of a store. Members may differ in them: those of the leader decide which commands
/// are admitted, and when the history is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum bytes of all messages together, with [`MESSAGE_BYTES`] for each.
    pub text_bytes_max: u64,
    /// Maximum bytes of the map's records, including its history and leases. See also [`Storage::set_quota`].
    pub map_bytes_max: u64,
    /// Maximum bytes of the line that `print` shows. Of a longer one it shows the beginning and the
    /// end.
    pub print_bytes_max: u64,
    /// Maximum bytes of the text log, the leases and the leases' keys together, if the memory of the process is known.
    pub memory_bytes_max: Option<u64>,
    /// History that is kept.
    pub history: Retention,
    /// The member has a source to follow. As the leader, it makes an empty store a [standby].
    pub has_source: bool,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            text_bytes_max: 4 << 30,
            map_bytes_max: 4 << 30,
            print_bytes_max: u64::MAX,
            memory_bytes_max: None,
            history: Retention::DEFAULT,
            has_source: false,
        }
    }
}

impl Store {
    /// Creates an empty store.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Returns this empty store with other sizes for its memory and its files, and a cache that it may share.
    #[must_use]
    pub fn with_storage(self, storage: &Arc<Storage>) -> Self {
        Self { storage: Arc::clone(storage), ..self }
    }

    /// Replaces the limits from now on.
    pub const fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Returns the messages of the text log.
    #[must_use]
    pub const fn messages(&self) -> &Messages {
        &self.messages
    }

    /// Returns the newest revision of the map.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.map.revision
    }

    /// Returns the number of keys, without reading the disk.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.map.key_count()
    }

    /// Returns `true` if the map keeps all its records in memory, until they are compacted.
    #[must_use]
    pub const fn is_in_memory(&self) -> bool {
        self.map.is_in_memory()
    }

    /// Returns the present state of the map. Its records are shared, not copied.
    #[must_use]
    pub fn map_view(&self) -> MapView {
        self.map.view()
    }

    /// Returns a view for reads at the newest revision only.
    #[must_use]
    pub fn newest_view(&self) -> ReadView {
        self.read_view(self.revision())
    }

    /// Returns a view for reads at the newest revision, and at older ones from `oldest_wanted` on.
    #[must_use]
    pub fn read_view(&self, oldest_wanted: u64) -> ReadView {
        self.map.read_view(oldest_wanted)
    }

    /// Returns the cluster time of the last command in milliseconds; 0 if there was none since the start.
    #[must_use]
    pub const fn time_ms(&self) -> u64 {
        self.time_ms
    }

    /// Returns the revision after which the history has all changes.
    #[must_use]
    pub const fn oldest_revision(&self) -> u64 {
        self.map.oldest
    }

    /// Returns the changes of some keys after a revision, and the revision up to which they are complete.
    /// There are only whole revisions, as many as fit into `bytes_max`, and at least one. One call searches a few
    /// thousand revisions. It may wait for the disk; a server reads from a [view](Self::changes_view) instead.
    ///
    /// # Errors
    /// [`Refusal::Compacted`] if the history begins later, and this member does not [hold](Self::hold_changes) them.
    pub fn changes(
        &self,
        keys: &Keys,
        after: u64,
        bytes_max: u64,
    ) -> Result<(Vec<KeyChange>, u64), Refusal> {
        Ok(self.changes_view(after)?.changes(keys, after, bytes_max, true, ReadMode::Blocking)?)
    }

    /// Returns a view for the [changes](ReadView::changes) after a revision.
    ///
    /// # Errors
    /// The same as for [`Self::changes`].
    pub fn changes_view(&self, after: u64) -> Result<ReadView, Refusal> {
        self.map.changes_view(after)
    }

    /// Keeps the changes after a revision for [`Self::changes`], even if they are compacted. A member may apply
    /// a change and its compaction at once, and its watchers must not miss it.
    pub fn hold_changes(&self, after: u64) {
        self.map.held_after.fetch_min(after, Ordering::Relaxed);
    }

    /// Stops holding the changes up to a revision.
    pub fn release_changes(&self, through: u64) {
        self.map.held_after.fetch_max(through, Ordering::Relaxed);
    }

    /// Returns a lease.
    #[must_use]
    pub fn lease(&self, id: u64) -> Option<&Lease> {
        self.map.leases.get(id)
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.map.leases.iter().len()
    }

    /// Returns the ids of all leases.
    #[must_use]
    pub fn lease_ids(&self) -> Vec<u64> {
        self.map.leases.iter().map(|(id, _)| id).collect()
    }

    /// Returns the members for which a client has set an alarm.
    pub fn alarms(&self) -> impl Iterator<Item = u64> {
        self.alarms.0.iter().copied()
    }

    /// Returns the ids of the [fences](Command::SetFence).
    pub fn fences(&self) -> impl Iterator<Item = u64> {
        self.fences.0.iter().copied()
    }

    /// Answers a query. It may wait for the disk.
    #[must_use]
    pub fn ask(&self, query: &Query) -> Answer {
        self.begin_answer(query.clone()).finish()
    }

    fn begin_answer(&self, query: Query) -> Answering<Answer> {
        Answering::Done(match query {
            Query::Range(range) => return self.map.range(range),
            Query::Events { keys, after, skip } => return self.map.events(keys, after, skip),
            Query::Count => Answer::Count(self.messages.count()),
            Query::Standby => Answer::Standby(self.standby.clone().map(Box::new)),
            Query::Leases => Answer::Leases(
                self.map.leases.iter().map(|(id, it)| LeaseTtl { id, ttl_ms: it.ttl_ms }).collect(),
            ),
        })
    }

    /// Returns the reason why neither clients nor the time may change keys, leases or the history.
    fn write_refusal(&self) -> Option<Refusal> {
        let fenced = (!self.fences.0.is_empty()).then_some(Refusal::Fenced);
        self.is_following().then_some(Refusal::Standby).or(fenced)
    }

    /// Refuses a command that a standby or a fenced store does not apply.
    fn check_writable(&self, command: Command) -> Result<Command, Refusal> {
        match (self.write_refusal(), &command) {
            (None, _) | (_, Command::Message(_) | Command::Standby(_)) => Ok(command),
            (_, Command::SetAlarm { .. } | Command::SetFence { .. }) => Ok(command),
            // As in etcd, a fenced store still renews leases. An empty renewal only updates the cluster time, so
            // a standby accepts it, too.
            (Some(why), Command::RenewLeases(ids)) if why == Refusal::Fenced || ids.is_empty() => {
                Ok(command)
            }
            (Some(why), _) => Err(why),
        }
    }

    /// Returns the revision up to which the history should be compacted, unless it is already.
    fn due_compaction(&self, time_ms: u64) -> Option<u64> {
        let bytes_max = self.history_bytes_max();
        let oldest = self.limits.history.oldest_revision_to_keep(
            &self.map,
            &self.revision_times,
            time_ms,
            bytes_max,
        );
        (oldest > self.map.oldest).then_some(oldest)
    }

    fn compact(&mut self, revision: u64) -> io::Result<Answer> {
        *self.awaited_bytes.get_mut() = 0;
        self.map.compact(revision)
    }

    /// Returns a snapshot that contains all messages and the whole map.
    fn capture(&self) -> StoreSnapshot {
        StoreSnapshot {
            messages: self.messages.clone(),
            message_files: MessageFiles::default(),
            map: self.map.view(),
            files: None,
            alarms: self.alarms.clone(),
            fences: self.fences.clone(),
            standby: self.standby.clone(),
            staged: self.staged.clone(),
        }
    }

    fn record_time(&mut self, time_ms: u64) {
        self.revision_times.record(self.limits.history, time_ms, self.map.revision);
    }

    /// Appends a message to the text log. The response to `count` is the number as decimal text;
    /// any other response is empty.
    fn append_message(&mut self, message: &Bytes, output: &mut Output) -> Bytes {
        self.messages.push(message);
        if message == COUNT {
            let count = self.messages.count();
            output.show(|| Show::Text(format!("Count {count}").into()));
            return count.to_string().into();
        }
        if message == PRINT {
            let view = || self.messages.view(self.limits.print_bytes_max);
            output.show(|| Show::View(Arc::new(view())));
        }
        Bytes::new()
    }
}

impl StateMachine for Store {
    const NAME: &str = "raft-store";
    const EXTENSIONS: Extensions<Self> = Extensions::all().with_file_storage();
    type Command = Bytes;
    type Response = Bytes;

    /// Applies a command. The response to a transaction, and to an invalid command, is an
    /// [`Answer`].
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] for a command in an unknown format; any error of the files.
    fn apply(&mut self, entry: Entry<'_>) -> io::Result<Bytes> {
        self.index = entry.id.index;
        self.time_ms = entry.time_ms;

        // Most commands are single puts, which are read in place.
        if let Some((key, value)) = parse_single_put(&entry.command)
            && self.write_refusal().is_none()
        {
            *self.refused_bytes.get_mut() = 0;
            let revision = self.map.apply_put(key, value)?;
            self.record_time(entry.time_ms);
            return Ok(encode_txn(revision, true, &[Done::Put]));
        }

        let command =
            Command::decode(&entry.command).and_then(|command| self.check_writable(command));
        if *self.refused_bytes.get_mut() > 0 && command.as_ref().is_ok_and(ends_refusal) {
            *self.refused_bytes.get_mut() = 0;
        }

        let answer = match command {
            Ok(Command::Message(text)) => return Ok(self.append_message(&text, entry.output)),
            Ok(Command::Txn(txn)) => self.map.apply(&txn)?,
            Ok(Command::GrantLease { id, ttl_ms }) => {
                self.map.grant_lease(id, ttl_ms, entry.time_ms)
            }
            Ok(Command::RenewLeases(ids)) => self.map.renew_leases(&ids, entry.time_ms),
            Ok(Command::RevokeLease(id)) => self.map.revoke_lease(id)?,
            Ok(Command::Compact(revision)) => self.compact(revision)?,
            Ok(Command::MarkCompacted(revision)) => {
                self.map.marked_compacted = self.map.marked_compacted.max(revision);
                Answer::Changed { revision: self.revision() }
            }
            Ok(Command::SetAlarm { member, is_on }) => {
                self.alarms.set(member, is_on);
                Answer::Changed { revision: self.revision() }
            }
            Ok(Command::SetFence { id, is_on }) => {
                self.fences.set(id, is_on);
                Answer::Changed { revision: self.revision() }
            }
            Ok(Command::Standby(step)) => self.apply_step(step, entry.time_ms, entry.date_ms)?,
            // A newer version has sent this command, and may have changed its state.
            Err(refusal @ Refusal::UnknownFormat { .. }) => {
                return Err(io::Error::new(io::ErrorKind::Unsupported, refusal.to_string()));
            }
            Err(refusal) => Answer::Refused(refusal),
        };
        self.record_time(entry.time_ms);
        Ok(answer.encode())
    }

    fn next_wake(&self) -> Option<u64> {
        self.map.leases.next_end().filter(|_| self.write_refusal().is_none())
    }

    /// Deletes the keys of leases that have ended.
    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        self.map.end_leases(entry.time_ms)?;
        self.record_time(entry.time_ms);
        Ok(())
    }

    fn revision(&self) -> u64 {
        self.map.revision
    }

    /// A restored standby remains one, with the revisions of its source. But it no longer knows if that is fenced.
    fn bump_revision(&mut self, date_ms: u64) {
        self.fences = Alarms::default();
        if !self.is_following() {
            self.map.bump_revision(date_ms);
        } else if let Some(standby) = &mut self.standby {
            standby.abort();
        }
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.capture()))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.restore_checkpoint(from, Vec::new())
    }
}

impl FileStorage for Store {
    fn use_files(&mut self, files: StateFiles) {
        self.map.use_files(files, &self.storage);
    }

    fn checkpoint(&mut self) -> io::Result<Box<dyn Snapshot>> {
        let Some(files) = self.map.checkpoint() else { return self.snapshot() };
        self.message_files.plan(&self.messages, &self.storage.options);
        let message_files = self.message_files.clone();
        Ok(Box::new(StoreSnapshot { files: Some(files), message_files, ..self.capture() }))
    }

    fn restore_checkpoint(
        &mut self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        *self =
            Self { limits: self.limits, ..snapshot::read_snapshot(from, files, &self.storage)? };
        Ok(())
    }

    fn file_needs(&self) -> FileNeeds {
        let mut needs = self.map.file_needs();
        needs.wants_checkpoint |= self.message_files.has_corrupt_file();
        if self.map.has_files() {
            needs.reserved_bytes += reserve_for_import(self.staged.bytes());
        }
        needs
    }

    fn adds_data(command: &Bytes) -> bool {
        Command::decode(command).is_ok_and(|command| adds_data(&command))
    }
}

impl Authorization for Store {
    fn permits(permissions: &Permissions, command: &Bytes) -> bool {
        Command::decode(command).is_ok_and(|command| permissions::permits(permissions, &command))
    }

    fn permits_now(&self, permissions: &Permissions, command: &Bytes) -> bool {
        let command = Command::decode(command);
        command.is_ok_and(|command| permissions::permits_leases(self, permissions, &command))
    }

    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool {
        let query = Query::decode(&Bytes::copy_from_slice(query));
        query.is_ok_and(|query| permissions::permits_query(permissions, &query))
    }
}

impl Queries for Store {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, query: &Bytes) -> Bytes {
        self.begin_query(query).finish()
    }

    fn begin_query(&self, query: &Bytes) -> Answering<Bytes> {
        match Query::decode(query) {
            Ok(query) => self.begin_answer(query).map(|answer| answer.encode()),
            Err(refusal) => Answering::Done(Answer::Refused(refusal).encode()),
        }
    }

    /// Returns the number of changes of the text log and the map.
    fn version(&self, _: Index) -> u64 {
        // A new import may take the revision back, but the version must not fall.
        (self.map.revision + self.messages.count()).saturating_add(self.replaced_revisions())
    }

    /// Returns `true` if the answer to the query may have changed. A query for the events of some
    /// keys is not woken by changes of other keys, nor by messages.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        let version = self.version(Index(0));
        if version <= since {
            return false;
        }
        match Query::decode(query) {
            // Each step of the version is a revision or a message, so at most this many were
            // revisions.
            Ok(Query::Events { keys, after, skip: 0 }) => {
                let oldest = self.map.revision.saturating_sub(version - since);
                self.map.has_events(&keys, after, oldest)
            }
            _ => true,
        }
    }
}

impl Maintenance for Store {
    /// Returns the compaction that is due, or the beginning of a standby.
    fn leader_proposal(&self, time_ms: u64) -> Option<Bytes> {
        if self.is_new_standby() {
            return Some(Step::Begin.encode());
        }
        // The history may be needed to go back to the last good revision.
        if self.is_following() && self.standby().is_some_and(|it| it.has_diverged) {
            return None;
        }
        let command = match self.write_refusal() {
            None => Command::Compact(self.due_compaction(time_ms)?),
            Some(Refusal::Standby) => {
                Command::Standby(Step::Compact(self.due_compaction(time_ms)?))
            }
            // A fenced store would refuse it.
            Some(_) => return None,
        };
        Some(command.encode())
    }

    fn reclaim(&mut self) -> bool {
        self.map.free_slice()
    }
}
