//! The built-in state machine: a key-value store with etcd's data model, and an append-only message
//! log.
//!
//! Each Raft log entry carries an encoded [`Command`]. There are two main kinds:
//!
//! - A [`Txn`] changes the key-value store, which the code calls the `map`. Each change creates a
//!   new revision, and old revisions are kept until they are compacted (MVCC). A [`Query`] can
//!   therefore read the keys at an older revision, or the changes since that revision.
//! - A [`message`] appends a text to the message log. Two messages also make every server print a
//!   line: `count` prints the number of messages, and `print` prints all messages. Both are stored
//!   and counted like any other message.
//!
//! A server gives the store a [directory for its files](StoreHooks::use_files), so the key-value store can
//! grow larger than memory.
//!
//! Applying a command is kept cheap by sharing data instead of copying it. For example, `print`
//! only takes a shared [`View`] of the messages, and another thread renders that view as text. A
//! snapshot shares all its data with the store in the same way.
//!
//! ```
//! use bytes::Bytes;
//! use raftwright_replica::{Entry, LogId, Output, StateMachine};
//! use raftwright_store::{StoreAnswer, Command, Done, Store, Txn, message};
//!
//! let mut store = Store::default();
//! let mut apply = |index, command: Bytes| {
//!     let (id, mut output) = (LogId::new(index, 1), Output::new(true));
//!     store.apply(Entry::new(id, command))
//! };
//! apply(3, message(b"I like beer."))?;
//! assert_eq!(apply(5, message(b"count"))?, "2");
//!
//! let answer = apply(7, Command::from(Txn::put("beer", "cold")).encode())?;
//! let done = vec![Done::Put];
//! assert_eq!(StoreAnswer::decode(&answer), Ok(StoreAnswer::Txn { revision: 2, succeeded: true, done }));
//! # Ok::<(), std::io::Error>(())
//! ```

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod admission;
mod alarms;
mod authors;
mod command;
mod dates;
pub mod former_standby;
mod lsm;
mod message_files;
mod messages;
mod mvcc;
mod permissions;
mod repair;
mod retention;
mod reverts;
mod snapshot;
mod snapshot_codec;
mod status;
mod watch;

use std::io::{self, Read};
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use raftwright_replica::{
    Answering, CommandFacts, Entry, Extensions, FileNeeds, Index, LeaseTable, ListedFile,
    MemberProblem, NotAdmitted, Permissions, ProblemKind, Queries, Raw, Sender, Show, Snapshot,
    StateFiles, StateMachine, StoreHooks, StoredCheckpoint, Term,
};

use admission::{adds_data, clears_rejected_bytes};
use alarms::Alarms;
use authors::Authors;
use command::answer::encode_txn;
use command::{OVERLAPPING_TXN_FORMAT, RENEW_FIXED_KIND, parse_single_put, unchecked_txn};
use message_files::MessageFiles;
use mvcc::cost::has_scan;
use mvcc::{Expiry, MvccMap};
use retention::RevisionTimes;
use reverts::Reverts;
use snapshot::StoreSnapshot;

pub use authors::{Attribution, Author, Cause};
pub use command::answer::{
    ANSWER_BYTES_MAX, ATTRIBUTIONS_MAX, Done, FORMAT, Found, Query, StoreAnswer,
};
pub use command::compare::{Compare, CompareOp, Test};
pub use command::outline::outline;
pub use command::past::{
    Bounds, ChangesQuery, PastAnswer, PastQuery, Position, Selection, WANTED_MAX, Wanted,
};
pub use command::rejection::StoreRejection;
pub use command::txn::{
    CHANGE_BYTES_MAX, COMMAND_OPS_MAX, KEY_BYTES_MAX, Keys, LARGE_OPS_MAX, NESTED_OPS_MAX,
    NESTING_MAX, OPS_MAX, Only, Range, SMALL_READS_BYTES_MAX, Txn, TxnOp, key_after,
};
pub use command::{
    COMMANDS_VERSION, COMPACT_FORMAT, Command, LEASE_FORMAT, MESSAGE_FORMAT, PUT_BACK_FORMAT,
    RENEWED_MAX, REVERT_FORMAT, REVERT_VERSION, TIMER_FORMAT, TXN_FORMAT, message,
};
pub use dates::Moment;
pub use lsm::{ReadMode, Storage, StorageOptions, Undo};
pub use message_files::has_messages;
pub use messages::{Messages, View};
pub use mvcc::{
    Activity, BATCH_BYTES, BATCH_KEYS, Batch, KeyChange, Lease, Leases, Loss, MapImport, MapView,
    PastView, RECORD_BYTES, ReadError, ReadView, Record, RecordMeta, Salvage, SalvageProgress,
    SalvageSummary, SizeOf,
};
pub use permissions::{permits_leases, permits_txn};
pub use raftwright_replica::FileStats;
pub use retention::Retention;
pub use reverts::Revert;
pub use status::StoreStatus;
pub use watch::{Watch, watcher};

/// The message that makes every server print the number of messages.
pub const COUNT: &[u8] = b"count";

/// The message that makes every server print all messages.
pub const PRINT: &[u8] = b"print";

/// Memory overhead of one message in addition to its text, in bytes.
pub const MESSAGE_BYTES: u64 = 4;

/// The state machine that contains the key-value store and the message log.
///
/// The leader checks each command against its own [`Limits`] before appending it to the Raft log
/// (`admission.rs`). Once the command is committed, every member applies it. The fields from
/// `messages` to `reverts` are replicated state and are saved in snapshots.
#[derive(Debug, Default)]
pub struct Store {
    limits: Limits,
    storage: Arc<Storage>,
    /// The message log.
    messages: Messages,
    /// The files that contain the older messages. Each member splits the messages into files
    /// differently.
    message_files: MessageFiles,
    /// The key-value store: keys, their history, and leases.
    map: MvccMap,
    /// `NOSPACE` alarms. While any is set, the leader rejects commands that would grow the
    /// key-value store.
    alarms: Alarms,
    /// `CORRUPT` alarms, which this project calls fences. While any is set, no key can change.
    fences: Alarms,
    /// See [`former_standby`]. Empty in most stores.
    promotion_record: Bytes,
    /// When each recent revision was created, and by whom.
    authors: Authors,
    reverts: Reverts,
    /// Log index of the last applied command.
    index: Index,
    /// Whether leases have expired by a command since the last history compaction.
    has_expired_leases: bool,
    /// If this member rejected the last command that would have grown the key-value store, the
    /// number of bytes that the command needed. Otherwise 0.
    rejected_bytes: AtomicU64,
    /// Size in bytes of the largest command that is waiting for a history compaction to free space.
    awaited_bytes: AtomicU64,
    /// The cluster times of a sample of revisions, which are used to compact the history by age.
    revision_times: RevisionTimes,
}

/// Size limits of a store.
///
/// Members may have different limits. The leader's limits determine which commands are admitted and
/// when the history is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum total size of the message log in bytes, including [`MESSAGE_BYTES`] per message.
    pub text_bytes_max: u64,
    /// Maximum size of the key-value store in bytes, including its history and leases.
    /// [`Storage::set_quota`] overrides this limit.
    pub map_bytes_max: u64,
    /// Maximum length in bytes of the line that `print` prints. A longer line is shortened to its
    /// first and last messages.
    pub print_bytes_max: u64,
    /// Maximum total size in bytes of the data that must stay in memory: the message log, the
    /// leases, and the keys attached to leases. `None` if the memory available to the process is
    /// unknown.
    pub memory_bytes_max: Option<u64>,
    /// How much history to keep.
    pub history: Retention,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            text_bytes_max: 4 << 30,
            map_bytes_max: 4 << 30,
            print_bytes_max: u64::MAX,
            memory_bytes_max: None,
            history: Retention::DEFAULT,
        }
    }
}

impl Store {
    /// Creates an empty store.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Sets the memory and file sizes of this store, and its cache, which other stores may share.
    /// The store must still be empty.
    #[must_use]
    pub fn with_storage(self, storage: &Arc<Storage>) -> Self {
        Self { storage: Arc::clone(storage), ..self }
    }

    /// Replaces the limits. The new limits apply to later commands.
    pub const fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Returns the message log.
    #[must_use]
    pub const fn messages(&self) -> &Messages {
        &self.messages
    }

    /// Returns the current revision of the key-value store.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.map.revision
    }

    /// Returns the number of keys, without reading the disk.
    #[must_use]
    pub fn key_count(&self) -> u64 {
        self.map.key_count()
    }

    /// Returns the counts of the operations that this member has applied.
    #[must_use]
    pub const fn activity(&self) -> Activity {
        self.map.activity
    }

    /// Returns measurements of the files and the cache, without reading the disk.
    #[must_use]
    pub fn file_stats(&self) -> FileStats {
        self.map.file_stats()
    }

    /// Starts to erase all compacted history from this member's files, including the [kept](Undo) part. The work runs through
    /// [`StoreHooks::file_needs`], like all background work, and commands continue meanwhile.
    pub fn defragment(&self) {
        self.map.defragment(true);
    }

    /// Like [`Self::defragment`], but leaves the garbage that background work tolerates. It thus
    /// only brings forward the work that the last history compaction causes anyway.
    pub fn finish_compaction(&self) {
        self.map.defragment(false);
    }

    /// Returns `true` until the work of [`Self::finish_compaction`] and [`Self::defragment`] is
    /// done. The latter includes capturing a checkpoint that releases the old files.
    #[must_use]
    pub fn is_defragmenting(&self) -> bool {
        self.map.is_defragmenting()
    }

    /// Returns a view of the current state of the key-value store. Records are shared, not copied.
    #[must_use]
    pub fn map_view(&self) -> MapView {
        self.map.view()
    }

    /// Returns a view that can read only the current revision.
    #[must_use]
    pub fn newest_view(&self) -> ReadView {
        self.read_view(self.revision())
    }

    /// Returns a view that can read all revisions from `oldest_wanted` to the current revision.
    #[must_use]
    pub fn read_view(&self, oldest_wanted: u64) -> ReadView {
        self.map.read_view(oldest_wanted)
    }

    /// Returns the revision up to which the history has been compacted. All later changes are
    /// available.
    #[must_use]
    pub const fn oldest_revision(&self) -> u64 {
        self.map.oldest
    }

    /// Returns `true` if the changes of the newest revision are compacted, as after a rewind or an
    /// import without history. Clients start watches at the revision in a response
    /// header, so such a store must serve at a higher revision.
    #[must_use]
    pub const fn is_newest_revision_compacted(&self) -> bool {
        self.map.compacted() > self.map.revision
    }

    /// Returns a view for reading the [changes](watcher::ChangeReader) after the revision `after`.
    ///
    /// # Errors
    /// Returns [`StoreRejection::Compacted`] if the changes have been compacted and this member does not
    /// [hold](Self::hold_changes) them.
    pub fn changes_view(&self, after: u64) -> Result<ReadView, StoreRejection> {
        self.map.changes_view(after)
    }

    /// Keeps the changes after the revision `after` available to watchers, even once they
    /// are compacted.
    ///
    /// A member may apply a change and the compaction that removes it in the same batch. Without
    /// this hold, the member's watchers would miss the change.
    ///
    /// The hold applies to all stores that share this store's [`Storage`].
    pub fn hold_changes(&self, after: u64) {
        self.storage.held_after.0.fetch_min(after, Ordering::Relaxed);
    }

    /// Releases the held changes up to and including the revision `through`.
    pub fn release_changes(&self, through: u64) {
        self.storage.held_after.0.fetch_max(through, Ordering::Relaxed);
    }

    /// Returns the leases.
    pub fn leases(&self) -> impl Deref<Target = Leases> {
        self.map.leases.read()
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn lease_count(&self) -> usize {
        self.leases().iter().len()
    }

    /// Returns the IDs of all leases.
    #[must_use]
    pub fn lease_ids(&self) -> Vec<u64> {
        self.leases().iter().map(|(id, _)| id).collect()
    }

    /// Returns the IDs of the members for which a client has set a `NOSPACE` alarm.
    pub fn alarms(&self) -> impl Iterator<Item = u64> {
        self.alarms.0.iter().copied()
    }

    /// Returns the IDs of the [fences](Command::SetFence) that are set.
    pub fn fences(&self) -> impl Iterator<Item = u64> {
        self.fences.0.iter().copied()
    }

    /// Runs a query. This may block on disk I/O.
    #[must_use]
    pub fn ask(&self, query: &Query) -> StoreAnswer {
        self.begin_answer(query.clone()).finish()
    }

    /// Starts a query. Work that needs the disk is returned to the caller, which can run it on
    /// another thread.
    fn begin_answer(&self, query: Query) -> Answering<StoreAnswer> {
        let answer = match query {
            Query::Range(range) => return self.map.range(range),
            Query::Events { keys, after, skip } => return self.map.events(keys, after, skip),
            Query::Count => StoreAnswer::Count(self.messages.count()),
            Query::Attributions { .. } | Query::Past { .. } => {
                let view = self.past_view();
                return Answering::Slow(Box::new(move || view.ask(&query)));
            }
        };
        Answering::Done(answer)
    }

    /// Records that `entry` has created the revisions after `before`, if there are any. A client's change
    /// gets no author if its sender is unknown.
    fn attribute<C>(
        &mut self,
        entry: &Entry<C>,
        before: u64,
        cause: Cause,
        sender: Option<Sender<'_>>,
    ) {
        let sender = if cause == Cause::LeaseExpired { Some(Sender::default()) } else { sender };
        // Entries of commands version 0 have no authors, and must replay to the recorded state hashes.
        if let Some(Sender { user, address }) = sender
            && before < self.map.revision
            && entry.version >= 1
        {
            let date_ms = entry.date_ms;
            self.authors.record((before, self.map.revision), date_ms, (cause, user, address));
            self.forget_old_authors();
        }
    }

    fn forget_old_authors(&mut self) {
        self.authors.forget_old(self.map.oldest, |block| self.map.keep_authors(block));
    }

    /// Returns `true` if a fence is set. Clients then cannot change keys, leases or the history, and
    /// leases do not expire.
    fn is_fenced(&self) -> bool {
        !self.fences.0.is_empty()
    }

    /// Returns the command, unless a fence forbids it.
    fn check_writable(&self, command: Command) -> Result<Command, StoreRejection> {
        match command {
            Command::Message(_) | Command::SetAlarm { .. } | Command::SetFence { .. } => {
                Ok(command)
            }
            // As in etcd, a fenced store still renews leases.
            Command::RenewLeases(_) | Command::RenewFixedLeases(_) | Command::TimeToLive(_) => {
                Ok(command)
            }
            _ if self.is_fenced() => Err(StoreRejection::Fenced),
            _ => Ok(command),
        }
    }

    /// Clears the pending request for a compaction.
    fn note_compaction(&mut self) {
        *self.awaited_bytes.get_mut() = 0;
        if let Some(dir) = self.map.dir() {
            dir.set_space_wanted(false);
        }
        self.has_expired_leases = false;
    }

    /// Returns a self-contained snapshot, which includes all messages and the whole key-value
    /// store.
    fn capture(&self) -> StoreSnapshot {
        StoreSnapshot {
            messages: self.messages.clone(),
            message_files: MessageFiles::default(),
            map: self.map.view(),
            files: None,
            alarms: self.alarms.clone(),
            fences: self.fences.clone(),
            promotion_record: self.promotion_record.clone(),
            authors: self.authors.clone(),
            reverts: self.reverts.clone(),
            timed_leases: self.leases().timed(),
        }
    }

    /// Records the current revision at this cluster time, for compaction by age.
    fn record_time(&mut self, time_ms: u64) {
        self.revision_times.record(self.limits.history, time_ms, self.map.revision);
    }

    /// Appends a message to the message log. The response to `count` is the number of messages in
    /// decimal. The response to any other message is empty.
    fn append_message(&mut self, message: &Bytes) -> Bytes {
        self.messages.push(message);
        if message == COUNT { self.messages.count().to_string().into() } else { Bytes::new() }
    }

    /// Applies a command. The response is an encoded [`StoreAnswer`], unless the command is a message.
    ///
    /// # Errors
    /// Returns [`io::ErrorKind::Unsupported`] if the command has an unknown format, and any I/O
    /// error from the store's files.
    fn apply_command(&mut self, entry: &Entry, sender: Option<Sender<'_>>) -> io::Result<Bytes> {
        self.index = entry.id.index;
        let before = self.map.revision;

        // Fast path: most commands are a single put, which is parsed without copying.
        if let Some((key, value)) = parse_single_put(&entry.command)
            && !self.is_fenced()
        {
            *self.rejected_bytes.get_mut() = 0;
            let revision = self.map.apply_put(key, value)?;
            self.attribute(entry, before, Cause::Write, sender);
            self.record_time(entry.time_ms);
            return Ok(encode_txn(revision, true, &[Done::Put]));
        }

        let command =
            Command::decode(&entry.command).and_then(|command| self.check_writable(command));
        if *self.rejected_bytes.get_mut() > 0 && command.as_ref().is_ok_and(clears_rejected_bytes) {
            *self.rejected_bytes.get_mut() = 0;
        }

        let (term, now) = (entry.id.term, entry.time_ms);
        if command.is_ok() && entry.command.first() == Some(&TIMER_FORMAT) {
            self.map.leases.write().take_over(term, now);
        }
        let cause = match command {
            Ok(Command::ExpireLeases(_)) => Cause::LeaseExpired,
            Ok(Command::RevokeLease(_)) => Cause::LeaseRevoked,
            _ => Cause::Write,
        };
        let answer = match command {
            Ok(Command::Message(text)) => return Ok(self.append_message(&text)),
            Ok(Command::Txn(txn))
                if entry.command[0] == OVERLAPPING_TXN_FORMAT && self.map.has_conflict(&txn)? =>
            {
                StoreAnswer::Rejected(StoreRejection::DuplicateKey)
            }
            Ok(Command::Txn(txn)) => self.map.apply(&txn)?,
            Ok(Command::PutBack { unchanged_since, txn }) => {
                self.map.put_back(unchanged_since, txn)?
            }
            Ok(Command::NoteRevert(revert)) => {
                self.reverts.note(revert);
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::GrantLease { id, ttl_ms }) => {
                self.map.grant_lease(id, ttl_ms, now, Expiry::Timed)
            }
            Ok(Command::RenewLeases(ids)) => self.map.renew_leases(&ids, now, Expiry::Timed),
            Ok(Command::GrantFixedLease { id, ttl_ms }) => {
                self.map.grant_lease(id, ttl_ms, now, Expiry::Fixed)
            }
            Ok(Command::RenewFixedLeases(ids)) => self.map.renew_leases(&ids, now, Expiry::Fixed),
            Ok(Command::TimeToLive(ids)) => {
                let ttls_ms = self.leases().remaining(&ids, term, now, false);
                StoreAnswer::Renewed { revision: self.revision(), ttls_ms }
            }
            Ok(Command::ExpireLeases(ids)) => {
                self.has_expired_leases = true;
                let unrenewed = self.leases().unrenewed(ids, now);
                self.map.end_leases(unrenewed)?;
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::RevokeLease(id)) => self.map.revoke_lease(id)?,
            Ok(Command::Compact(revision)) => {
                self.note_compaction();
                self.map.compact(revision)?
            }
            Ok(Command::DiscardHistory(revision)) => {
                self.note_compaction();
                self.map.discard_history(revision)?
            }
            Ok(Command::SetAlarm { member, is_on }) => {
                self.alarms.set(member, is_on);
                StoreAnswer::Changed { revision: self.revision() }
            }
            Ok(Command::SetFence { id, is_on }) => {
                self.fences.set(id, is_on);
                StoreAnswer::Changed { revision: self.revision() }
            }
            // A newer version sent this command, and members that run that version may have applied
            // it. Skipping the command would make this member's state diverge.
            Err(rejection @ StoreRejection::UnknownFormat { .. }) => {
                former_standby::check_command(&entry.command)?;
                return Err(io::Error::new(io::ErrorKind::Unsupported, rejection.to_string()));
            }
            Err(rejection) => StoreAnswer::Rejected(rejection),
        };
        self.attribute(entry, before, cause, sender);
        self.record_time(entry.time_ms);
        Ok(answer.encode())
    }
}

impl StateMachine for Store {
    const NAME: &str = "raft-store";
    const VERSION: u32 = COMMANDS_VERSION;
    const EXTENSIONS: Extensions<Self> =
        Extensions::NONE.with_admission().with_queries().with_store_hooks();
    // A release may reword a rejection, and the members compare their states anyway.
    const COMPARES_RESPONSES: bool = false;
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        self.apply_command(&entry, None)
    }

    fn needed_version(command: &Bytes) -> u32 {
        if matches!(command.first(), Some(&(REVERT_FORMAT | PUT_BACK_FORMAT))) {
            REVERT_VERSION
        } else {
            0
        }
    }

    /// Returns the cluster time at which the next lease expires. Leases do not expire while the
    /// store is fenced.
    fn next_wake(&self) -> Option<u64> {
        self.leases().next_end().filter(|_| !self.is_fenced())
    }

    /// Removes the expired leases and deletes their keys.
    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        let ended = self.leases().ended(entry.time_ms);
        let before = self.map.revision;
        self.map.end_leases(ended)?;
        self.attribute(&entry, before, Cause::LeaseExpired, None);
        self.record_time(entry.time_ms);
        Ok(())
    }

    /// Prepares a store that was restored from a backup: removes all fences and jumps to a higher
    /// revision.
    fn bump_counters(&mut self, amount: u64) {
        self.fences = Alarms::default();
        self.map.bump_revision(amount);
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(self.capture()))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.restore_checkpoint(from, Vec::new())
    }
}

impl StoreHooks for Store {
    const HAS_FILES: bool = true;

    fn inspect(command: &Bytes, permissions: Option<&Permissions>) -> CommandFacts {
        if permissions.is_none() && parse_single_put(command).is_some() {
            return CommandFacts { is_permitted: true, may_be_costly: false, adds_data: true };
        }
        let decoded = match unchecked_txn(command) {
            Some(txn) => Ok(Command::Txn(txn)),
            None => Command::decode(command),
        };
        let is_permitted = permissions.is_none_or(|granted| match &decoded {
            // As in etcd, these need an administrator. `permits` is more lenient, because a log may
            // have such commands of other users.
            Ok(Command::DiscardHistory(_) | Command::Compact(_) | Command::SetAlarm { .. })
            | Err(_) => false,
            Ok(decoded) => permissions::permits(granted, decoded),
        });
        CommandFacts {
            is_permitted,
            may_be_costly: matches!(&decoded, Ok(Command::Txn(txn)) if has_scan(txn)),
            adds_data: decoded.as_ref().is_ok_and(adds_data),
        }
    }

    fn admit(&self, command: &Bytes, ahead: u64) -> Result<u64, NotAdmitted> {
        self.admit_command(command, ahead)
    }

    fn permits(&self, permissions: &Permissions, command: &Bytes) -> bool {
        Command::decode(command).is_ok_and(|command| {
            permissions::permits(permissions, &command)
                && permits_leases(self, permissions, &command)
        })
    }

    fn permits_query(permissions: &Permissions, query: &[u8]) -> bool {
        let query = Query::decode(&Bytes::copy_from_slice(query));
        query.is_ok_and(|query| permissions::permits_query(permissions, &query))
    }

    fn apply_from(&mut self, entry: Entry, sender: Sender<'_>) -> io::Result<Bytes> {
        let response = self.apply_command(&entry, Some(sender))?;
        // A compaction makes authors obsolete, although it creates no revision.
        self.forget_old_authors();
        Ok(response)
    }

    fn skip_revisions(&mut self, amount: u64) {
        self.map.bump_revision(amount);
    }

    fn revision(&self) -> u64 {
        self.map.revision
    }

    /// Returns the line that the messages `count` and `print` produce.
    fn output(&self, command: &Bytes) -> Option<Show> {
        if command.first() != Some(&MESSAGE_FORMAT) {
            return None;
        }
        match Command::decode(command) {
            Ok(Command::Message(text)) if text == COUNT => {
                Some(Show::Text(format!("Count {}", self.messages.count()).into()))
            }
            Ok(Command::Message(text)) if text == PRINT => {
                Some(Show::View(Arc::new(self.messages.view(self.limits.print_bytes_max))))
            }
            _ => None,
        }
    }

    /// Returns the expiry of leases or a history compaction. If both are due, they take turns.
    fn leader_proposal(&self, term: Term, time_ms: u64) -> Option<Bytes> {
        // A fenced store would reject both.
        if self.is_fenced() {
            return None;
        }
        let expiry = self.leases().due(term, time_ms).map(Command::ExpireLeases);
        let compaction = self.due_compaction(time_ms);
        let next =
            if self.has_expired_leases { compaction.or(expiry) } else { expiry.or(compaction) };
        Some(next?.encode())
    }

    fn proposal_warning(&self, command: &Bytes) -> Option<String> {
        let Ok(Command::Compact(revision)) = Command::decode(command) else { return None };
        self.early_compaction_warning(revision)
    }

    fn lease_table(&self) -> Option<Arc<dyn LeaseTable>> {
        Some(Arc::clone(&self.map.leases) as Arc<dyn LeaseTable>)
    }

    fn reclaim(&mut self) -> bool {
        self.map.limit_kept_history(self.storage.quota().unwrap_or(self.limits.map_bytes_max));
        self.map.free_slice(self.storage.held_after.0.load(Ordering::Relaxed))
    }

    fn is_keep_alive(command: &Bytes) -> bool {
        command.starts_with(&[LEASE_FORMAT, RENEW_FIXED_KIND])
    }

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

    fn open_checkpoint(
        &self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        Ok(Box::new(repair::Checkpoint::open(from, files, &self.storage)?))
    }

    fn file_needs(&self) -> FileNeeds {
        let mut needs = self.map.file_needs();
        needs.wants_checkpoint |= self.message_files.has_corrupt_file();
        needs
    }

    fn problem(&self) -> Option<MemberProblem> {
        if self.is_fenced() {
            let summary = "the cluster is fenced and rejects writes";
            let details = "unless another cluster has replaced it, lift the fence with raft member \
                           fence --lift, or with etcdctl alarm disarm if another client has set it";
            return Some(MemberProblem::new(ProblemKind::Fenced, summary, details));
        }
        let summary = "a client has set the NOSPACE alarm, so the cluster rejects puts";
        self.alarms().next().map(|_| MemberProblem::new(ProblemKind::Alarm, summary, ""))
    }

    fn file_stats(&self) -> FileStats {
        Self::file_stats(self)
    }

    /// Starts reading the index pages that `command` will need, without waiting for the disk. Does
    /// nothing if the whole index fits in the cache.
    fn prefetch(&self, command: &Bytes) {
        if self.map.is_index_cold() {
            self.map.prefetch(command);
        }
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
            Err(rejection) => Answering::Done(StoreAnswer::Rejected(rejection).encode()),
        }
    }

    /// Returns the total number of revisions and messages.
    fn version(&self, _: Index) -> u64 {
        self.map.revision + self.messages.count()
    }

    /// Returns `true` if the response to `query` may have changed since the version `since`.
    ///
    /// A waiting query for the events of some keys is not woken by messages or by changes to other
    /// keys.
    fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        let version = self.version(Index(0));
        if version <= since {
            return false;
        }
        match Query::decode(query) {
            // Each revision and each message increments the version, so at most `version - since`
            // revisions are new.
            Ok(Query::Events { keys, after, skip: 0 }) => {
                let oldest = self.map.revision.saturating_sub(version - since);
                self.map.has_events(&keys, after, oldest)
            }
            _ => true,
        }
    }
}
