//! Divides the space of a volume among everything that a member keeps on it.
//!
//! The configured sizes suit a large disk. But the volume may be small, and other programs may fill it. So each size has a
//! second limit, which [`DiskBudget::of`] computes. Most limits are a fraction of the space that a part could have: the free
//! space, plus what that part already uses. They shrink when something else fills the volume, but not when the part itself
//! grows.
//!
//! | budget | fraction | of |
//! |---|---|---|
//! | [`default_quota`](DiskBudget::default_quota) | 1/3 | the volume |
//! | [`keys_and_history`](DiskBudget::keys_and_history) | 1/3 | free space + state files - reserve |
//! | [`history_min`](DiskBudget::history_min) | 1/32 | free space + state files - reserve |
//! | [`memtable`](DiskBudget::memtable) | 1/64 | free space + state files |
//! | [`log_segment`](DiskBudget::log_segment) | 1/32 | free space + log |
//! | [`log_below_snapshot`](DiskBudget::log_below_snapshot) | 1/16 | free space + log |
//! | [`log_for_backup`](DiskBudget::log_for_backup) | 1/4 | free space + log |
//! | [`log_for_peers`](DiskBudget::log_for_peers) | 1/2 | free space + log |
//! | [`log_between_checkpoints`](DiskBudget::log_between_checkpoints) | 1/8 | free space |
//!
//! They add up to just below the whole volume. With dead records and the index, the state files take up to twice the keys
//! and their history, which is 2/3. The next flush takes 1/64, the log 1/16 + 1/8, and its four spare segments 1/8. The log for
//! a backup or a lagging peer is not in that sum, because it is given up when the free space falls.
//!
//! The *reserve* is free space that writes of new data must leave, so that a full volume can still be emptied:
//!
//! | reserve for | bytes |
//! |---|---|
//! | [deleting all keys](reserve_for_deletion) | 6 times the index, plus one value-log file |
//! | [a standby's import](reserve_for_import) | 1.5 times the staged records |
//! | [the spare segments of the log](reserve_with_spares) | a quarter on top of the above, plus four small segments |

/// An amount of disk space, if the file system reports it.
///
/// Some file systems report no size, for example ramfs and many FUSE mounts. That does not mean that they are full: unknown
/// space limits nothing, and only a write that fails shows that there is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Space {
    /// The file system does not report it, or has not been asked yet.
    #[default]
    Unknown,
    /// This many bytes.
    Bytes(u64),
}

/// The size of a file system, and its free space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Volume {
    /// Total size.
    pub size: Space,
    /// Free space that an unprivileged process may use.
    pub free: Space,
}

/// What is known about a volume and its contents. A caller fills in the fields that its budgets depend on, as the
/// documentation of each budget says.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    /// Total size of the volume.
    pub size: Space,
    /// Free space. For the log, it includes the unused space in its segments.
    pub free: Space,
    /// Bytes that the log uses.
    pub log_bytes: u64,
    /// Bytes that the state files use.
    pub file_bytes: u64,
    /// Bytes that the state files need as a reserve.
    pub reserved_bytes: u64,
}

/// Upper limits in bytes. A limit is `u64::MAX` if the space that it depends on is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskBudget {
    /// Quota for keys and history, unless the operator sets one. Depends on `size`.
    pub default_quota: u64,
    /// Keys and history together; above this, the history is compacted. Depends on `free`, `file_bytes` and
    /// `reserved_bytes`.
    pub keys_and_history: u64,
    /// History that is kept even if the keys alone exceed `keys_and_history`. Depends on the same fields.
    pub history_min: u64,
    /// A memtable, and so the garbage that is tolerated in the files. Depends on `free` and `file_bytes`.
    pub memtable: u64,
    /// A new segment of the log. Depends on `free` and `log_bytes`, as do the next three.
    pub log_segment: u64,
    /// Log that is kept below a snapshot, for members that lag a little.
    pub log_below_snapshot: u64,
    /// Size of the log above which it is no longer kept for the continuous backup.
    pub log_for_backup: u64,
    /// Size of the log above which it is no longer kept for a lagging peer.
    pub log_for_peers: u64,
    /// New log after which a checkpoint is due. Depends on `free`.
    pub log_between_checkpoints: u64,
}

impl Space {
    /// The inverse of [`Self::as_limit`].
    #[must_use]
    pub const fn from_limit(bytes: u64) -> Self {
        if bytes == u64::MAX { Self::Unknown } else { Self::Bytes(bytes) }
    }

    /// Returns the bytes that may be written as far as is known: `u64::MAX` if the space is unknown.
    #[must_use]
    pub const fn as_limit(self) -> u64 {
        match self {
            Self::Unknown => u64::MAX,
            Self::Bytes(bytes) => bytes,
        }
    }

    /// Returns the bytes, if they are known.
    #[must_use]
    pub const fn known(self) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::Bytes(bytes) => Some(bytes),
        }
    }

    /// Adds bytes. Unknown space stays unknown.
    #[must_use]
    pub const fn plus(self, more: u64) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::Bytes(bytes) => Self::Bytes(bytes.saturating_add(more)),
        }
    }

    const fn minus(self, less: u64) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::Bytes(bytes) => Self::Bytes(bytes.saturating_sub(less)),
        }
    }

    /// Returns a limit of `1 / divisor` of this space.
    const fn fraction(self, divisor: u64) -> u64 {
        match self {
            Self::Unknown => u64::MAX,
            Self::Bytes(bytes) => bytes / divisor,
        }
    }
}

impl Volume {
    /// Interprets the result of `statvfs`: the bytes of a block, the number of all blocks, and that of the available ones.
    pub(super) const fn from_blocks(block_bytes: u64, blocks: u64, available: u64) -> Self {
        if block_bytes == 0 || blocks == 0 {
            return Self { size: Space::Unknown, free: Space::Unknown };
        }
        Self {
            size: Space::Bytes(blocks.saturating_mul(block_bytes)),
            free: Space::Bytes(available.saturating_mul(block_bytes)),
        }
    }
}

impl DiskBudget {
    /// Divides a volume. The [module](self) has the table.
    #[must_use]
    pub const fn of(usage: DiskUsage) -> Self {
        let for_log = usage.free.plus(usage.log_bytes);
        let for_files = usage.free.plus(usage.file_bytes);
        let for_records = for_files.minus(usage.reserved_bytes);
        Self {
            default_quota: usage.size.fraction(3),
            keys_and_history: for_records.fraction(3),
            history_min: for_records.fraction(32),
            memtable: for_files.fraction(64),
            log_segment: for_log.fraction(32),
            log_below_snapshot: for_log.fraction(16),
            log_for_backup: for_log.fraction(4),
            log_for_peers: for_log.fraction(2),
            log_between_checkpoints: usage.free.fraction(8),
        }
    }
}

/// Returns the bytes that an LSM tree needs to delete all its keys and to get their space back. `index_bytes` is the size of
/// its sorted runs, and `gc_bytes` that of the value-log file which its GC rewrites at a time.
#[must_use]
pub const fn reserve_for_deletion(index_bytes: u64, gc_bytes: u64) -> u64 {
    // The index is compressed, so the deletions take about three times its size in the value log. The tombstones take its size
    // once more, and the compaction of all sorted runs twice.
    6 * index_bytes + gc_bytes
}

/// Returns the bytes that a standby needs to build a new value log and index, while its staged records are still on the disk.
#[must_use]
pub const fn reserve_for_import(staged_bytes: u64) -> u64 {
    staged_bytes / 2 * 3
}

/// Returns the free space that a member must report so that its state files really have `reserved_bytes`. That report includes
/// the spare segments of the log, which state files cannot use. Four spares take an eighth of the space, or four segments of the
/// smallest size, `segment_bytes_min`.
#[must_use]
pub const fn reserve_with_spares(reserved_bytes: u64, segment_bytes_min: u64) -> u64 {
    if reserved_bytes == 0 {
        return 0;
    }
    reserved_bytes + reserved_bytes / 4 + 4 * segment_bytes_min
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    const SIZES: [u64; 5] = [0, 1000, 64 << 20, 100 << 30, 1 << 50];

    /// The log keeps up to twice the wanted number of spares.
    fn spares_max() -> u64 {
        2 * Options::default().spares as u64
    }

    #[test]
    fn the_shares_fit_into_the_volume() {
        for bytes in SIZES {
            let space = Space::Bytes(bytes);
            let it = DiskBudget::of(DiskUsage { size: space, free: space, ..DiskUsage::default() });
            let files = 2 * it.default_quota.max(it.keys_and_history) + it.memtable;
            let log = it.log_below_snapshot + it.log_between_checkpoints;
            assert!(files + log + spares_max() * it.log_segment <= bytes, "{it:?}");
            assert!(it.history_min <= it.keys_and_history, "{it:?}");
        }
    }

    #[test]
    fn the_log_fits_into_what_the_files_leave() {
        for (free, log_bytes) in SIZES.iter().flat_map(|free| SIZES.map(|log| (*free, log))) {
            let usage = DiskUsage { free: Space::Bytes(free), log_bytes, ..DiskUsage::default() };
            let it = DiskBudget::of(usage);
            let most = it.log_for_peers + it.log_between_checkpoints;
            assert!(most + spares_max() * it.log_segment <= free + log_bytes, "{it:?}");
            assert!([it.log_below_snapshot, it.log_for_backup, it.log_for_peers].is_sorted());
        }
    }

    #[test]
    fn the_spares_leave_the_reserve_to_the_files() {
        let segment_bytes_min = Options::default().segment_bytes_start;
        for reserved in SIZES.into_iter().filter(|bytes| *bytes > 0) {
            let free = reserve_with_spares(reserved, segment_bytes_min);
            let it = DiskBudget::of(DiskUsage { free: Space::Bytes(free), ..DiskUsage::default() });
            assert!(reserved + spares_max() * it.log_segment.max(segment_bytes_min) <= free);
        }
    }

    #[test]
    fn a_volume_without_a_size_is_not_full() {
        let full = Volume { size: Space::Bytes(8192), free: Space::Bytes(0) };
        assert_eq!(Volume::from_blocks(4096, 2, 0), full);

        let Volume { size, free } = Volume::from_blocks(4096, 0, 0);
        assert_eq!((size, free), (Space::Unknown, Space::Unknown));
        let usage = DiskUsage { size, free, log_bytes: 7, file_bytes: 7, reserved_bytes: 1 << 40 };
        let it = DiskBudget::of(usage);
        assert_eq!([it.default_quota, it.history_min, it.memtable, it.log_segment], [u64::MAX; 4]);
    }
}
