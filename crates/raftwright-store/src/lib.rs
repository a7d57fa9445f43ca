//! The built-in state machine: a replicated text log, and a revisioned map.
//!
//! A command is an encoded [`Command`]. The simplest one is a [`message`] for the text log. Two
//! messages also make every server write a line: `count` shows the number of messages, and `print`
//! shows all of them. Both are stored and counted like any other message. A [`Txn`] changes the
//! map, which keeps its history for a while: a [`Query`] can read the state at an older revision,
//! and the changes since.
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

mod alarms;
mod command;
mod map;
mod permissions;
mod retention;
mod snapshot;
pub mod standby;
mod text_log;
mod watch;

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use raftwright_server::{
    Entry, Index, NotAdmitted, Output, Permissions, Show, Snapshot, StateMachine, Usage,
};

use alarms::{ALARMS_MAX, Alarms};
use command::answer::encode_txn;
use command::parse_single_put;
use map::VersionedMap;
use map::cost::{scanning_txn, txn_in};
use retention::RevisionTimes;
use snapshot::StoreSnapshot;
use standby::{STANDBY_FORMAT, Staged, Standby, Step};

pub use command::answer::{ANSWER_BYTES_MAX, Answer, Done, FORMAT, Found, Query};
pub use command::compare::{Compare, Is, Test};
pub use command::outline::{outline, verb_and_key};
pub use command::refusal::Refusal;
pub use command::txn::{
    CHANGE_BYTES_MAX, COMMAND_OPS_MAX, KEY_BYTES_MAX, Keys, NESTED_OPS_MAX, NESTING_MAX, OPS_MAX,
    Only, Op, Range, Txn,
};
pub use command::{
    COMMANDS_VERSION, Command, LEASE_FORMAT, MESSAGE_FORMAT, RENEWED_MAX, TXN_FORMAT, message,
};
pub use map::{KeyChange, Lease, MapImport, MapView, RECORD_BYTES, ReadView, Record};
pub use permissions::permits_txn;
pub use retention::Retention;
pub use text_log::{Messages, View};
pub use watch::{Watch, watcher};

/// Message that makes every server show the number of messages.
pub const COUNT: &[u8] = b"count";

/// Message that makes every server show all messages.
pub const PRINT: &[u8] = b"print";

/// Memory in bytes that a message takes in addition to its text.
pub const MESSAGE_BYTES: u64 = 4;

/// Upper bound for the bytes of stored records, as a multiple of the bytes of their command. The
/// worst case is a put of a single byte, because a record adds [`RECORD_BYTES`] to key and value.
const GROWTH: u64 = 4;

/// Bytes that a lease counts for the limit of the map.
const LEASE_BYTES: u64 = 88;

/// A limited part of the store: its name, its size in bytes, and the maximum.
type StoreUsage = (&'static str, u64, u64);

/// The text log and the map as a state machine.
#[derive(Debug, Default)]
pub struct Store {
    limits: Limits,
    messages: Messages,
    map: VersionedMap,
    alarms: Alarms,
    fences: Alarms,
    standby: Option<Standby>,
    staged: Staged,
    /// Cluster time of the last command.
    time_ms: u64,
    /// Bytes that the last command to grow the map wanted to add, if this member refused it; else 0.
    refused_bytes: AtomicU64,
    /// Bytes of the largest command that waits for a compaction to make room.
    awaited_bytes: AtomicU64,
    revision_times: RevisionTimes,
}

/// Size limits of a store. Members may differ in them: those of the leader decide which commands
/// are admitted, and when the history is compacted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum bytes of all messages together, with [`MESSAGE_BYTES`] for each.
    pub text_bytes_max: u64,
    /// Maximum bytes of the map's records, including its history and leases.
    pub map_bytes_max: u64,
    /// Maximum bytes of the line that `print` shows. Of a longer one it shows the beginning and the
    /// end.
    pub print_bytes_max: u64,
    /// Maximum bytes of text log and map together, if the memory of the process is known.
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
    /// Name of the map in the [`Usage`] that the store reports.
    pub const MAP: &str = "map";

    /// Name of the text log in the [`Usage`].
    pub const TEXT_LOG: &str = "text log";

    /// Name of the staged bytes in the [`Usage`]. Only a standby reports them.
    pub const STAGED: &str = "staged";

    /// Name of the ids of the fences in the [`Usage`]. Only a fenced store reports them.
    pub const FENCES: &str = "fences";

    /// Creates an empty store.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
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

    /// Returns the present state of the map. Its records are shared, not copied.
    #[must_use]
    pub fn map_view(&self) -> MapView {
        self.map.view()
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
    /// thousand revisions.
    ///
    /// # Errors
    /// [`Refusal::Compacted`] if the history begins later, and this member does not [hold](Self::hold_changes) them.
    pub fn changes(
        &self,
        keys: &Keys,
        after: u64,
        bytes_max: u64,
    ) -> Result<(Vec<KeyChange>, u64), Refusal> {
        self.map.changes(keys, after, bytes_max)
    }

    /// Keeps the changes after a revision for [`Self::changes`], even if they are compacted. A member may apply
    /// a change and its compaction at once, and its watchers must not miss it.
    pub fn hold_changes(&self, after: u64) {
        self.map.held.fetch_min(after, Ordering::Relaxed);
    }

    /// Stops holding the changes up to a revision.
    pub fn release_changes(&self, through: u64) {
        self.map.held.fetch_max(through, Ordering::Relaxed);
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

    /// Answers a query.
    #[must_use]
    pub fn ask(&self, query: &Query) -> Answer {
        match query {
            Query::Range(range) => self.map.range(range),
            Query::Events { keys, after, skip } => self.map.events(keys, *after, *skip),
            Query::Count => Answer::Count(self.messages.count()),
            Query::Standby => Answer::Standby(self.standby.clone().map(Box::new)),
            Query::Leases => {
                Answer::Leases(self.map.leases.iter().map(|(id, it)| [id, it.ttl_ms]).collect())
            }
        }
    }

    /// Returns the reason why neither clients nor the time may change keys, leases or the history.
    fn closed(&self) -> Option<Refusal> {
        let fenced = (!self.fences.0.is_empty()).then_some(Refusal::Fenced);
        self.is_following().then_some(Refusal::Standby).or(fenced)
    }

    /// Refuses a command that a standby or a fenced store does not apply.
    fn check_open(&self, command: Command) -> Result<Command, Refusal> {
        match (self.closed(), &command) {
            (None, _) | (_, Command::Message(_) | Command::Standby(_)) => Ok(command),
            (_, Command::SetAlarm { .. } | Command::SetFence { .. }) => Ok(command),
            // As in etcd, leases outlast a fence. A renewal of none only tells the time.
            (Some(why), Command::RenewLeases(ids)) if why == Refusal::Fenced || ids.is_empty() => {
                Ok(command)
            }
            (Some(why), _) => Err(why),
        }
    }

    /// Checks a command for a store that is a standby or fenced. `apply` refuses the changes of the map: this member may
    /// not have applied a promotion yet.
    fn admits_if_closed(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        match (command.first(), self.closed()) {
            _ if self.is_new_standby() && command.first() != Some(&STANDBY_FORMAT) => {
                Err(NotAdmitted::Undecided("this cluster is about to become a standby".into()))
            }
            (Some(&MESSAGE_FORMAT), Some(why)) => Err(NotAdmitted::Invalid(why.to_string())),
            // The old map stays until an import is complete, so the staged bytes have a quota of their own.
            (Some(&STANDBY_FORMAT), _) if self.staged.bytes > self.limits.map_bytes_max => {
                match Command::decode(command) {
                    Ok(Command::Standby(Step::Stage { after: 1.., .. })) => {
                        let quota = self.limits.map_bytes_max;
                        Err(NotAdmitted::Full(format!("it is above the quota of {quota} bytes")))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn compact(&mut self, revision: u64) -> Answer {
        *self.awaited_bytes.get_mut() = 0;
        self.map.compact(revision)
    }

    /// Returns the size of the text log and its limit.
    const fn text_log_usage(&self) -> StoreUsage {
        let bytes = self.messages.bytes() + self.messages.count() * MESSAGE_BYTES;
        (Self::TEXT_LOG, bytes, self.limits.text_bytes_max)
    }

    /// Returns the size of the key-value map with a history of `history` bytes, and its limit.
    fn map_usage(&self, history: u64) -> StoreUsage {
        let leases = self.map.leases.iter().len() as u64;
        (Self::MAP, self.map.bytes + history + leases * LEASE_BYTES, self.limits.map_bytes_max)
    }

    /// Returns the size of text log and map together and its limit, if there is one.
    fn memory_usage(&self, history: u64) -> Option<StoreUsage> {
        let bytes_max = self.limits.memory_bytes_max?;
        Some(("memory", self.text_log_usage().1 + self.map_usage(history).1, bytes_max))
    }

    /// Returns the usage of the text log or of the map, or that of the memory if its limit is nearer.
    fn nearer_limit(&self, is_text: bool, history: u64) -> StoreUsage {
        let usage = if is_text { self.text_log_usage() } else { self.map_usage(history) };
        self.memory_usage(history).filter(|memory| room(*memory) < room(usage)).unwrap_or(usage)
    }

    /// Returns the size of the history, and the size above which the leader compacts it.
    fn history_usage(&self) -> StoreUsage {
        let room = room(self.nearer_limit(false, 0));
        let unawaited = room.saturating_sub(self.awaited_bytes.load(Ordering::Relaxed));
        (
            Usage::HISTORY,
            self.map.history.bytes(),
            self.limits.history.bytes_max(room).min(unawaited),
        )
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

/// Returns the bytes that a part of the store can still take.
const fn room((_, bytes, bytes_max): StoreUsage) -> u64 {
    bytes_max.saturating_sub(bytes)
}

/// Returns the maximum number of bytes that a command adds to the map.
fn added_map_bytes(command: &Command) -> u64 {
    match command {
        Command::Txn(txn) => txn.max_added_bytes(),
        Command::GrantLease { .. } => LEASE_BYTES,
        Command::Standby(Step::Publish { bytes, .. }) => bytes.len() as u64,
        _ => 0,
    }
}

/// Returns `true` if an earlier refusal no longer counts as an alarm after this command, whichever leader has
/// admitted it.
fn ends_refusal(command: &Command) -> bool {
    matches!(command, Command::SetAlarm { is_on: false, .. }) || added_map_bytes(command) > 0
}

impl StateMachine for Store {
    const NAME: &str = "raft-store";
    type Command = Bytes;
    type Response = Bytes;

    /// Applies a command. The response to a transaction, and to an invalid command, is an
    /// [`Answer`].
    ///
    /// # Errors
    /// [`io::ErrorKind::Unsupported`] for a command in an unknown format.
    fn apply(&mut self, entry: Entry<'_>) -> io::Result<Bytes> {
        self.time_ms = entry.time_ms;
        if let Some((key, value)) = parse_single_put(&entry.command)
            && self.closed().is_none()
        {
            *self.refused_bytes.get_mut() = 0;
            let revision = self.map.apply_put(key, value);
            self.record_time(entry.time_ms);
            return Ok(encode_txn(revision, true, &[Done::Put]));
        }
        let command = Command::decode(&entry.command).and_then(|command| self.check_open(command));
        if *self.refused_bytes.get_mut() > 0 && command.as_ref().is_ok_and(ends_refusal) {
            *self.refused_bytes.get_mut() = 0;
        }
        let answer = match command {
            Ok(Command::Message(text)) => return Ok(self.append_message(&text, entry.output)),
            Ok(Command::Txn(txn)) => self.map.apply(&txn),
            Ok(Command::GrantLease { id, ttl_ms }) => {
                self.map.grant_lease(id, ttl_ms, entry.time_ms)
            }
            Ok(Command::RenewLeases(ids)) => self.map.renew_leases(&ids, entry.time_ms),
            Ok(Command::RevokeLease(id)) => self.map.revoke_lease(id),
            Ok(Command::Compact(revision)) => self.compact(revision),
            Ok(Command::MarkCompacted(revision)) => {
                self.map.marked = self.map.marked.max(revision);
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
            Ok(Command::Standby(step)) => self.apply_step(step, entry.time_ms, entry.date_ms),
            // A newer version has sent this command, and may have changed its state.
            Err(refusal @ Refusal::UnknownFormat { .. }) => {
                return Err(io::Error::new(io::ErrorKind::Unsupported, refusal.to_string()));
            }
            Err(refusal) => Answer::Refused(refusal),
        };
        self.record_time(entry.time_ms);
        Ok(answer.encode())
    }

    /// Returns the compaction that is due, or the beginning of a standby.
    fn own_command(&self, time_ms: u64) -> Option<Bytes> {
        let compact = match self.closed() {
            _ if self.is_new_standby() => return Some(Step::Begin.encode()),
            // The history may be needed to go back to the last good revision.
            _ if self.is_following() && self.standby().is_some_and(|it| it.has_diverged) => {
                return None;
            }
            None => Command::Compact,
            Some(Refusal::Standby) => |oldest| Command::Standby(Step::Compact(oldest)),
            Some(_) => return None,
        };
        let (times, bytes_max) = (&self.revision_times, self.history_usage().2);
        let oldest = self.limits.history.oldest_kept(&self.map, times, time_ms, bytes_max);
        (oldest > self.map.oldest).then(|| compact(oldest).encode())
    }

    fn needed_version(command: &Bytes) -> u32 {
        Step::is_reimport(command).into()
    }

    fn tidy(&mut self) -> bool {
        self.map.free_slice()
    }

    fn next_wake(&self) -> Option<u64> {
        self.map.leases.next_end().filter(|_| self.closed().is_none())
    }

    /// Deletes the keys of leases that have ended.
    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        self.map.end_leases(entry.time_ms);
        self.record_time(entry.time_ms);
        Ok(())
    }

    /// A restored standby remains one, with the revisions of its source. But it no longer knows if that is fenced.
    fn bump_revision(&mut self, date_ms: u64) {
        self.fences = Alarms::default();
        match self.is_following() {
            true => self.standby.iter_mut().for_each(Standby::abort),
            false => self.map.bump_revision(date_ms),
        }
    }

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

    fn query(&self, query: &[u8]) -> Bytes {
        let query = Query::decode(&Bytes::copy_from_slice(query));
        query.map_or_else(Answer::Refused, |query| self.ask(&query)).encode()
    }

    /// Returns the number of changes of the text log and the map.
    fn version(&self, _: Index) -> u64 {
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

    fn may_be_costly(command: &Bytes) -> bool {
        scanning_txn(command).is_some()
    }

    fn cost(&self, command: &Bytes) -> u32 {
        txn_in(command).map_or(0, |txn| self.map.units(&txn))
    }

    /// Checks the limits. Far from a limit, which is the usual case, a put is not even decoded.
    fn admits(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        self.admits_if_closed(command)?;
        scanning_txn(command).map_or(Ok(()), |txn| self.map.check_scans(&txn, ahead))?;
        if !self.alarms.0.is_empty()
            && Command::decode(command).is_ok_and(|command| added_map_bytes(&command) > 0)
        {
            let why = "a client has set the alarm NOSPACE; to clear it: etcdctl alarm disarm";
            return Err(NotAdmitted::Full(why.into()));
        }
        let length = command.len() as u64 + MESSAGE_BYTES;
        let (is_text, growth) = match command.first() {
            Some(&MESSAGE_FORMAT) => (true, 1),
            Some(&(TXN_FORMAT | LEASE_FORMAT | STANDBY_FORMAT)) => (false, GROWTH),
            first => {
                let format = first.copied().unwrap_or_default();
                return Err(NotAdmitted::Invalid(Refusal::UnknownFormat { format }.to_string()));
            }
        };
        let usage = self.nearer_limit(is_text, self.map.history.bytes());
        let ahead = ahead.saturating_mul(growth);
        let fits = |more: u64| more <= room(usage);
        let has_refused = self.refused_bytes.load(Ordering::Relaxed) > 0;
        if !has_refused && fits(ahead.saturating_add(growth * length)) {
            return Ok(());
        }
        let invalid = |refusal: Refusal| NotAdmitted::Invalid(refusal.to_string());
        // The history makes way, so it is no reason for a refusal.
        let compacted = self.nearer_limit(is_text, 0);
        let can_fit = |more: u64| more <= room(compacted);
        let more = match Command::decode(command).map_err(invalid)? {
            Command::Message(text) => text.len() as u64 + MESSAGE_BYTES,
            command => {
                let more = added_map_bytes(&command);
                if more > 0 {
                    self.refused_bytes
                        .store(if can_fit(more) { 0 } else { more }, Ordering::Relaxed);
                }
                more
            }
        };
        if more == 0 || fits(ahead.saturating_add(more)) {
            return Ok(());
        }
        let (what, bytes, bytes_max) = if can_fit(more) { usage } else { compacted };
        let has = format!("it has {bytes} bytes of at most {bytes_max}");
        if !can_fit(more) {
            let why = format!("the {what} is full: {has}, and this takes {more}");
            return Err(NotAdmitted::Full(why));
        }
        if !fits(more) {
            self.awaited_bytes.fetch_max(more, Ordering::Relaxed);
        }
        Err(NotAdmitted::Undecided(format!("the {what} may be full soon: {has}")))
    }

    /// Returns `true` if the map has no room for the last command that was to grow it, or for any put, even
    /// without its history.
    fn is_full(&self) -> bool {
        let more = self.refused_bytes.load(Ordering::Relaxed).max(RECORD_BYTES as u64 + 1);
        more > room(self.nearer_limit(false, 0))
    }

    fn usage(&self) -> Vec<Usage> {
        let history = self.map.history.bytes();
        let fences = (Self::FENCES, 8 * self.fences.0.len() as u64, 8 * ALARMS_MAX as u64);
        let staged = (Self::STAGED, self.staged.bytes, self.limits.map_bytes_max);
        [self.text_log_usage(), self.map_usage(history), self.history_usage()]
            .into_iter()
            .chain(self.memory_usage(history))
            .chain(self.is_following().then_some(staged))
            .chain(Some(fences).filter(|(_, bytes, _)| *bytes > 0))
            .map(|(what, bytes, bytes_max)| Usage { what: what.to_owned(), bytes, bytes_max })
            .collect()
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(StoreSnapshot {
            messages: self.messages.clone(),
            map: self.map.view(),
            alarms: self.alarms.clone(),
            fences: self.fences.clone(),
            standby: self.standby.clone(),
            staged: self.staged.clone(),
        }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        *self = Self { limits: self.limits, ..snapshot::read_snapshot(from)? };
        Ok(())
    }
}
