//! The limits of the store, which the leader checks before it appends a command.
//!
//! Members may have different limits, so `apply` must not look at them.
//!
//! The size check takes `&self`, but it records its outcome in two atomic fields of the store, which are not
//! replicated:
//!
//! 1. A command that would not fit even without the history is refused as full. If it grows the map, `refused_bytes`
//!    records its size, and `is_full` reports the alarm from that. A later command that fits and grows the map
//!    resets the field.
//! 2. A command that fits after the commands ahead of it is admitted.
//! 3. Any other command is undecided, and its client tries again. If the history is in its way, `awaited_bytes`
//!    records its size. That lowers the quota of the history, so the leader compacts it, which resets the field.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright_server::{Admission, NotAdmitted, Usage};

use crate::alarms::ALARMS_MAX;
use crate::mvcc::cost::{scanning_txn, txn_in};
use crate::permissions::leases_of;
use crate::standby::{STANDBY_FORMAT, Step};
use crate::{
    Command, LEASE_FORMAT, MESSAGE_BYTES, MESSAGE_FORMAT, RECORD_BYTES, Refusal, Store, TXN_FORMAT,
    status,
};

/// Upper bound for the bytes of stored records, as a multiple of the bytes of their command. The
/// worst case is a put of a single byte, because a record adds [`RECORD_BYTES`] to key and value.
const GROWTH: u64 = 4;

/// Bytes that a lease counts for the limit of the map.
const LEASE_BYTES: u64 = 88;

/// The part of the store that a command grows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Area {
    TextLog,
    Map,
}

/// A limit, and how much of it is used.
#[derive(Clone, Copy)]
struct Quota {
    what: &'static str,
    bytes: u64,
    bytes_max: u64,
}

impl Area {
    fn of(command: &Bytes) -> Result<Self, NotAdmitted> {
        match command.first().copied() {
            Some(MESSAGE_FORMAT) => Ok(Self::TextLog),
            Some(TXN_FORMAT | LEASE_FORMAT | STANDBY_FORMAT) => Ok(Self::Map),
            first => Err(invalid(Refusal::UnknownFormat { format: first.unwrap_or_default() })),
        }
    }

    /// Returns the most that commands of this encoded size can add.
    const fn growth(self, encoded_bytes: u64) -> u64 {
        match self {
            Self::TextLog => encoded_bytes,
            Self::Map => encoded_bytes.saturating_mul(GROWTH),
        }
    }
}

impl Quota {
    const fn room(self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    fn describe(self) -> String {
        format!("it has {} bytes of at most {}", self.bytes, self.bytes_max)
    }
}

impl Admission for Store {
    fn admits(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        self.check_standby_and_fence(command)?;
        // A long scan would stall every member, so it must not reach the log.
        if let Some(txn) = scanning_txn(command) {
            self.map.check_scans(&txn, ahead)?;
        }
        self.check_alarms(command)?;
        self.check_memory_for_leases(command)?;
        self.admit_by_size(command, ahead)
    }

    /// Returns `true` if the map has no room for the last command that was to grow it, or for any put, even
    /// without its history.
    fn is_full(&self) -> bool {
        let more = self.refused_bytes.load(Ordering::Relaxed).max(RECORD_BYTES as u64 + 1);
        more > self.tightest_quota(Area::Map, 0).room()
    }

    fn usage(&self) -> Vec<Usage> {
        let history = self.map.history_bytes;
        let fences = Quota {
            what: status::FENCES,
            bytes: 8 * self.fences.0.len() as u64,
            bytes_max: 8 * ALARMS_MAX as u64,
        };
        let staged = Quota {
            what: status::STAGED,
            bytes: self.staged.bytes(),
            bytes_max: self.staged_bytes_max(),
        };
        let mut quotas = vec![self.text_log_quota(), self.map_quota(history), self.history_quota()];
        quotas.extend(self.memory_quota());
        if self.is_following() {
            quotas.push(staged);
        }
        if fences.bytes > 0 {
            quotas.push(fences);
        }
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

    fn may_be_costly(command: &Bytes) -> bool {
        scanning_txn(command).is_some()
    }

    fn cost(&self, command: &Bytes) -> u32 {
        txn_in(command).map_or(0, |txn| self.map.work_units(&txn))
    }
}

impl Store {
    /// Checks a command for a store that is a standby or fenced. `apply` refuses the changes of the map: this member may
    /// not have applied a promotion yet.
    fn check_standby_and_fence(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        match (command.first(), self.write_refusal()) {
            _ if self.is_new_standby() && command.first() != Some(&STANDBY_FORMAT) => {
                Err(NotAdmitted::Undecided("this cluster is about to become a standby".into()))
            }
            (Some(&MESSAGE_FORMAT), Some(why)) => Err(NotAdmitted::Invalid(why.to_string())),
            // The old map stays until an import is complete, so the staged bytes have a quota of their own.
            (Some(&STANDBY_FORMAT), _) if self.staged.bytes() > self.staged_bytes_max() => {
                match Command::decode(command) {
                    Ok(Command::Standby(Step::Stage { after: 1.., .. })) => {
                        let quota = self.staged_bytes_max();
                        Err(NotAdmitted::Full(format!("it is above the quota of {quota} bytes")))
                    }
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn staged_bytes_max(&self) -> u64 {
        self.map_quota(0).bytes_max
    }

    /// Refuses a command that grows the map while a `NOSPACE` alarm is set. As in etcd, all others are admitted.
    fn check_alarms(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        let grows_map =
            || Command::decode(command).is_ok_and(|command| added_map_bytes(&command) > 0);
        if self.alarms.0.is_empty() || !grows_map() {
            return Ok(());
        }
        let why = "a client has set the alarm NOSPACE; to clear it: etcdctl alarm disarm";
        Err(NotAdmitted::Full(why.into()))
    }

    /// Refuses a new lease, or a key for one, if the memory is full. Of the map, only these stay in memory.
    fn check_memory_for_leases(&self, command: &Bytes) -> Result<(), NotAdmitted> {
        let memory = self.memory_quota().filter(|memory| memory.room() == 0);
        let needs_memory = |command| match command {
            Command::Txn(txn) => leases_of(&txn).iter().any(|id| *id != 0),
            command => matches!(command, Command::GrantLease { .. }),
        };
        match memory.filter(|_| Command::decode(command).is_ok_and(needs_memory)) {
            Some(memory) => Err(NotAdmitted::Full(format!(
                "the memory for messages and leases is full: {}",
                memory.describe()
            ))),
            None => Ok(()),
        }
    }

    /// Admits a command if it fits after `ahead` bytes of other commands. If only the history is in its way,
    /// raises `awaited_bytes` to request a compaction.
    fn admit_by_size(&self, command: &Bytes, ahead: u64) -> Result<(), NotAdmitted> {
        let area = Area::of(command)?;
        let quota = self.tightest_quota(area, self.map.history_bytes);
        let fits = |added: u64| area.growth(ahead).saturating_add(added) <= quota.room();

        // Far from a limit, which is the usual case, a put is not even decoded.
        let has_refused = self.refused_bytes.load(Ordering::Relaxed) > 0;
        if !has_refused && fits(area.growth(command.len() as u64 + MESSAGE_BYTES)) {
            return Ok(());
        }
        let added = match Command::decode(command).map_err(invalid)? {
            Command::Message(text) => text.len() as u64 + MESSAGE_BYTES,
            command => added_map_bytes(&command),
        };
        // A full store must admit deletions and compactions, because they free space.
        if added == 0 {
            return Ok(());
        }
        self.admit_without_history(area, added)?;
        if fits(added) {
            return Ok(());
        }
        if added > quota.room() {
            // This lowers the quota of the history, so the leader compacts it before the client tries again.
            self.awaited_bytes.fetch_max(added, Ordering::Relaxed);
        }
        Err(NotAdmitted::Undecided(format!(
            "the {} may be full soon: {}",
            quota.what,
            quota.describe()
        )))
    }

    /// Refuses a command that would not fit even after a compaction of the whole history. For the map, records
    /// the outcome in `refused_bytes`.
    fn admit_without_history(&self, area: Area, added: u64) -> Result<(), NotAdmitted> {
        let quota = self.tightest_quota(area, 0);
        let fits = added <= quota.room();
        if area == Area::Map {
            // The alarm NOSPACE is on for as long as this command would not fit: see `is_full`.
            self.refused_bytes.store(if fits { 0 } else { added }, Ordering::Relaxed);
        }
        if fits {
            return Ok(());
        }
        Err(NotAdmitted::Full(format!(
            "the {} is full: {}, and this takes {added}",
            quota.what,
            quota.describe()
        )))
    }

    const fn text_log_quota(&self) -> Quota {
        let bytes = self.messages.stored_bytes();
        Quota { what: status::TEXT_LOG, bytes, bytes_max: self.limits.text_bytes_max }
    }

    /// Returns the bytes that count for the quota of the map.
    pub(crate) fn map_bytes(&self) -> u64 {
        self.map_quota(self.map.history_bytes).bytes
    }

    /// Returns the quota of the map, if its history had this size.
    fn map_quota(&self, history_bytes: u64) -> Quota {
        let lease_bytes = self.lease_count() as u64 * LEASE_BYTES;
        let bytes = self.map.bytes + history_bytes + lease_bytes;
        let bytes_max = self.storage.quota().unwrap_or(self.limits.map_bytes_max);
        Quota { what: status::MAP, bytes, bytes_max }
    }

    /// Returns the quota of what must stay in memory, if there is one: the text log, the leases and their keys.
    fn memory_quota(&self) -> Option<Quota> {
        let lease_bytes = self.lease_count() as u64 * LEASE_BYTES + self.map.leases.key_bytes();
        let bytes = self.text_log_quota().bytes + lease_bytes;
        Some(Quota { what: status::MEMORY, bytes, bytes_max: self.limits.memory_bytes_max? })
    }

    /// Returns the quota of an area. For the text log, that is the quota of the memory if it has less room.
    fn tightest_quota(&self, area: Area, history_bytes: u64) -> Quota {
        if area == Area::Map {
            return self.map_quota(history_bytes);
        }
        let text_log = self.text_log_quota();
        match self.memory_quota() {
            Some(memory) if memory.room() < text_log.room() => memory,
            _ => text_log,
        }
    }

    fn history_quota(&self) -> Quota {
        Quota {
            what: status::HISTORY,
            bytes: self.map.history_bytes,
            bytes_max: self.history_bytes_max(),
        }
    }

    /// Returns the size above which the leader compacts the history.
    pub(crate) fn history_bytes_max(&self) -> u64 {
        let room = self.tightest_quota(Area::Map, 0).room();
        let room_after_waiting_command =
            room.saturating_sub(self.awaited_bytes.load(Ordering::Relaxed));
        let by_quota = self.limits.history.bytes_max(room).min(room_after_waiting_command);
        by_quota.min(self.map.history_room_on_disk())
    }
}

fn invalid(refusal: Refusal) -> NotAdmitted {
    NotAdmitted::Invalid(refusal.to_string())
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

/// Returns `true` if a command adds a message, a key or a lease.
pub(crate) fn adds_data(command: &Command) -> bool {
    matches!(command, Command::Message(_) | Command::Standby(Step::Stage { .. }))
        || added_map_bytes(command) > 0
}

/// Returns `true` if an earlier refusal no longer counts as an alarm after this command, whichever leader has
/// admitted it.
pub(crate) fn ends_refusal(command: &Command) -> bool {
    matches!(command, Command::SetAlarm { is_on: false, .. }) || added_map_bytes(command) > 0
}
