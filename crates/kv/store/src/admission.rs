//! Admission control: the leader checks each command against the store's size limits before
//! appending it to the Raft log.
//!
//! The limits are checked here and not in `apply`, because members may be configured with different
//! limits and `apply` must produce the same result on all members.
//!
//! The size check has three outcomes. It takes `&self`, but records the outcome in two atomic
//! fields of the store, which are not replicated.
//!
//! 1. **Full.** The command would not fit even if the whole history were compacted. If the command
//!    grows the key-value store, its size is saved in `rejected_bytes`, from which `is_full`
//!    derives the `NOSPACE` alarm. The next command that grows the key-value store and fits resets
//!    the field.
//! 2. **Admitted.** The command fits, even after all commands that are admitted but not yet
//!    applied.
//! 3. **Undecided.** In any other case, the client must retry. If only the history keeps the
//!    command from fitting, the command's size is saved in `awaited_bytes`. The leader then
//!    compacts the history, which resets the field.
//!
//! # Example
//!
//! The quota is 1000 bytes. The current keys use 600 bytes and the history uses 150, so 250 bytes
//! are free. No other commands are pending.
//!
//! ```text
//! put of 200 bytes    admitted
//! put of 300 bytes    undecided: the history may take only 1000 - 600 - 300 = 100 bytes,
//!                     so the leader compacts the history and the client's retry fits
//! put of 500 bytes    full: only 400 bytes would be free without any history
//! ```

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_replica::{Admission, NotAdmitted, Usage};

use crate::command::{
    GRANT_FIXED_KIND, OVERLAPPING_TXN_FORMAT, PUT_BACK_FORMAT, RENEW_FIXED_KIND, REVERT_FORMAT,
};
use crate::mvcc::cost::txn_in;
use crate::permissions::leases_of;
use crate::{
    COMPACT_FORMAT, Command, LEASE_FORMAT, MESSAGE_BYTES, MESSAGE_FORMAT, RECORD_BYTES, Store,
    StoreRejection, TIMER_FORMAT, TXN_FORMAT, status,
};

/// Upper bound on the size of the stored records, as a multiple of the encoded size of their
/// command. The worst case is a put of a single byte, because each record adds [`RECORD_BYTES`] to
/// its key and value.
const GROWTH: u64 = 4;

/// Number of bytes that each lease counts toward the quota of the key-value store.
const LEASE_BYTES: u64 = 88;

/// The part of the store that a command grows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Area {
    MessageLog,
    Map,
}

/// A size limit and its current usage.
#[derive(Clone, Copy)]
struct Quota {
    /// Name of the limit's row in the member's status (`status.rs`).
    what: &'static str,
    bytes: u64,
    bytes_max: u64,
}

impl Area {
    /// Determines the area from the first byte of an encoded command.
    fn of(command: &Bytes) -> Result<Self, NotAdmitted> {
        match command.first().copied() {
            Some(MESSAGE_FORMAT) => Ok(Self::MessageLog),
            // The previous release would stop at these commands.
            Some(LEASE_FORMAT)
                if matches!(command.get(1), Some(&(GRANT_FIXED_KIND | RENEW_FIXED_KIND))) =>
            {
                Err(invalid(StoreRejection::Malformed))
            }
            Some(
                TXN_FORMAT
                | OVERLAPPING_TXN_FORMAT
                | LEASE_FORMAT
                | TIMER_FORMAT
                | COMPACT_FORMAT
                | REVERT_FORMAT
                | PUT_BACK_FORMAT,
            ) => Ok(Self::Map),
            first => {
                Err(invalid(StoreRejection::UnknownFormat { format: first.unwrap_or_default() }))
            }
        }
    }

    /// Returns the maximum number of bytes that commands of this encoded size can add to the area.
    const fn growth(self, encoded_bytes: u64) -> u64 {
        match self {
            Self::MessageLog => encoded_bytes,
            Self::Map => encoded_bytes.saturating_mul(GROWTH),
        }
    }
}

impl Quota {
    /// Returns the number of free bytes.
    const fn room(self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    /// Returns the name of the limited part, for error messages.
    fn label(self) -> &'static str {
        match self.what {
            status::MESSAGE_LOG => "message log",
            status::MAP => "key-value store",
            status::MEMORY => "memory for messages and leases",
            other => other,
        }
    }

    fn describe(self) -> String {
        format!("{} of {} bytes are used", self.bytes, self.bytes_max)
    }
}

impl Admission for Store {
    fn admits(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        self.admit_command(command, ahead).map(drop)
    }

    /// Returns `true` if the key-value store is full even without its history: either the command
    /// that was last rejected still does not fit, or not even the smallest put fits. The same
    /// goes for the memory of leases, because clients get the same error.
    fn is_full(&self) -> bool {
        let needed = self.rejected_bytes.load(Ordering::Relaxed).max(RECORD_BYTES as u64 + 1);
        needed > self.tightest_quota(Area::Map, 0).room()
            || self.memory_quota().is_some_and(|memory| memory.room() == 0)
    }

    fn usage(&self) -> Vec<Usage> {
        let history = self.map.history_bytes;
        let mut quotas =
            vec![self.message_log_quota(), self.map_quota(history), self.history_quota()];
        quotas.extend(self.memory_quota());
        quotas
            .into_iter()
            .map(|Quota { what, bytes, bytes_max }| Usage {
                what: what.to_owned(),
                evicts: what == status::HISTORY,
                bytes,
                bytes_max,
            })
            .collect()
    }

    fn cost(&self, command: &Bytes) -> u32 {
        txn_in(command).map_or(0, |txn| self.map.work_units(&txn))
    }
}

impl Store {
    /// Runs all checks, and returns how many bytes of existing data the command may write again.
    pub(crate) fn admit_command(&self, command: &Bytes, ahead: u64) -> Result<u64, NotAdmitted> {
        self.check_fence(command)?;
        let mut copied_bytes = 0;
        if let Some(txn) = txn_in(command) {
            // A long scan would stall every member when it is applied, so it must not reach the log.
            self.map.check_scans(&txn, ahead)?;
            self.map.check_deletions(&txn)?;
            if self.map.has_corrupt_file() {
                self.map.check_values(&txn)?;
            }
            copied_bytes = self.map.copied_bytes(&txn);
        }
        self.check_alarms(command)?;
        self.check_memory_for_leases(command)?;
        self.admit_by_size(command, ahead)?;
        Ok(copied_bytes)
    }

    /// Rejects a message while the store is fenced.
    ///
    /// Writes to the key-value store are not rejected here but in `apply`, because the log may
    /// contain a command that lifts the fence, which this member has not applied yet.
    fn check_fence(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        if self.is_fenced() && command.first() == Some(&MESSAGE_FORMAT) {
            return Err(NotAdmitted::Invalid(StoreRejection::Fenced.to_string()));
        }
        Ok(())
    }

    /// Rejects a command that would grow the key-value store while a `NOSPACE` alarm is set. As in
    /// etcd, all other commands are admitted.
    fn check_alarms(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        let grows_map =
            || Command::decode(command).is_ok_and(|command| added_map_bytes(&command) > 0);
        if self.alarms.0.is_empty() || !grows_map() {
            return Ok(());
        }
        let why = "a client has set the NOSPACE alarm; to clear it, run: etcdctl alarm disarm";
        Err(NotAdmitted::Full(why.into()))
    }

    /// Rejects a command that creates a lease or attaches a key to a lease if the memory quota is
    /// used up. Leases and their keys are the only part of the key-value store that must stay in
    /// memory.
    fn check_memory_for_leases(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        let Some(memory) = self.memory_quota() else { return Ok(()) };
        let needs_memory = |command| match command {
            Command::Txn(txn) | Command::PutBack { txn, .. } => {
                leases_of(&txn).iter().any(|id| *id != 0)
            }
            command => {
                matches!(command, Command::GrantLease { .. })
            }
        };
        if memory.room() == 0 && Command::decode(command).is_ok_and(needs_memory) {
            let why = format!("the {} is full: {}", memory.label(), memory.describe());
            return Err(NotAdmitted::Full(why));
        }
        Ok(())
    }

    /// Admits a command if it fits after `ahead` bytes of pending commands. If only the history
    /// keeps the command from fitting, requests a history compaction by raising `awaited_bytes`.
    fn admit_by_size(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        let area = Area::of(command)?;
        let quota = self.tightest_quota(area, self.map.history_bytes);
        let fits = |added: u64| area.growth(ahead).saturating_add(added) <= quota.room();

        // Fast path: if the command fits even in the worst case, there is no need to decode it.
        let has_rejected = self.rejected_bytes.load(Ordering::Relaxed) > 0;
        if !has_rejected && fits(area.growth(command.len() as u64 + MESSAGE_BYTES)) {
            return Ok(());
        }
        let added = match Command::decode(command).map_err(invalid)? {
            Command::Message(text) => text.len() as u64 + MESSAGE_BYTES,
            command => added_map_bytes(&command),
        };
        // A full store must still admit deletions and compactions, because they free space.
        if added == 0 {
            return Ok(());
        }
        self.admit_without_history(area, added)?;
        if fits(added) {
            return Ok(());
        }
        if added > quota.room() {
            // The leader compacts the history before the client retries.
            self.awaited_bytes.fetch_max(added, Ordering::Relaxed);
        }
        Err(NotAdmitted::Undecided(format!(
            "the {} may be full soon: {}",
            quota.label(),
            quota.describe()
        )))
    }

    /// Rejects a command that would not fit even if the whole history were compacted. For the
    /// key-value store, also records the outcome in `rejected_bytes`.
    fn admit_without_history(&self, area: Area, added: u64) -> Result<(), NotAdmitted> {
        let quota = self.tightest_quota(area, 0);
        let fits = added <= quota.room();
        if area == Area::Map {
            // The NOSPACE alarm is reported for as long as this command would not fit (see
            // `is_full`).
            self.rejected_bytes.store(if fits { 0 } else { added }, Ordering::Relaxed);
        }
        if fits {
            return Ok(());
        }
        Err(NotAdmitted::Full(format!(
            "the {} is full: {}, and this request needs {added} more",
            quota.label(),
            quota.describe()
        )))
    }

    const fn message_log_quota(&self) -> Quota {
        let bytes = self.messages.stored_bytes();
        Quota { what: status::MESSAGE_LOG, bytes, bytes_max: self.limits.text_bytes_max }
    }

    /// Returns the number of bytes that count toward the quota of the key-value store.
    pub(crate) fn map_bytes(&self) -> u64 {
        self.map_quota(self.map.history_bytes).bytes
    }

    /// Returns the quota of the key-value store, assuming that its history uses `history_bytes`.
    fn map_quota(&self, history_bytes: u64) -> Quota {
        let lease_bytes = self.lease_count() as u64 * LEASE_BYTES;
        let bytes = self.map.bytes + history_bytes + lease_bytes;
        let bytes_max = self.storage.quota().unwrap_or(self.limits.map_bytes_max);
        Quota { what: status::MAP, bytes, bytes_max }
    }

    /// Returns the quota for the data that must stay in memory (the message log, the leases and
    /// their keys), or `None` if there is no memory limit.
    fn memory_quota(&self) -> Option<Quota> {
        let lease_bytes = self.lease_count() as u64 * LEASE_BYTES + self.leases().key_bytes();
        let bytes = self.message_log_quota().bytes + lease_bytes;
        Some(Quota { what: status::MEMORY, bytes, bytes_max: self.limits.memory_bytes_max? })
    }

    /// Returns the quota that limits the growth of an area. The message log is limited by both its
    /// own quota and the memory quota, so the one with less free space applies.
    fn tightest_quota(&self, area: Area, history_bytes: u64) -> Quota {
        if area == Area::Map {
            return self.map_quota(history_bytes);
        }
        let message_log = self.message_log_quota();
        match self.memory_quota() {
            Some(memory) if memory.room() < message_log.room() => memory,
            _ => message_log,
        }
    }

    fn history_quota(&self) -> Quota {
        Quota {
            what: status::HISTORY,
            bytes: self.map.history_bytes,
            bytes_max: self.history_room(),
        }
    }

    /// Returns the part of the quota that the current keys leave to the history, in bytes.
    pub(crate) fn history_room(&self) -> u64 {
        self.map_quota(0).room()
    }
}

fn invalid(rejection: StoreRejection) -> NotAdmitted {
    NotAdmitted::Invalid(rejection.to_string())
}

/// Returns the maximum number of bytes that a command adds to the key-value store.
fn added_map_bytes(command: &Command) -> u64 {
    match command {
        Command::Txn(txn) | Command::PutBack { txn, .. } => txn.max_added_bytes(),
        Command::GrantLease { .. } => LEASE_BYTES,
        _ => 0,
    }
}

/// Returns `true` if a command adds a message, a key or a lease.
pub(crate) fn adds_data(command: &Command) -> bool {
    matches!(command, Command::Message(_)) || added_map_bytes(command) > 0
}

/// Returns `true` if applying this command clears the `NOSPACE` alarm that an earlier rejection has
/// raised. This holds no matter which leader admitted the command.
pub(crate) fn clears_rejected_bytes(command: &Command) -> bool {
    matches!(command, Command::SetAlarm { is_on: false, .. }) || added_map_bytes(command) > 0
}
