//! Divides the space of a disk volume among the things that a member stores on it.
//!
//! The configured sizes suit a large disk, but the volume may be small, or other processes may fill
//! it. Each size therefore has a second limit, which [`DiskBudget::of`] computes. Most of these
//! limits are a fraction of the space available to one component: the free space plus what that
//! component already uses. Such a limit shrinks when something else fills the volume, but not when
//! the component itself grows.
//!
//! For example, with 900 MiB free and a log of 124 MiB, the log has 1024 MiB available, so a new
//! segment may be at most 32 MiB.
//!
//! In the table, "state files" are the files of the key-value store.
//!
//! | budget | fraction | of |
//! |---|---|---|
//! | [`default_quota`](DiskBudget::default_quota) | 1/5 | the volume |
//! | [`deletion_reserve`](DiskBudget::deletion_reserve) | 1/6 | free space + state files |
//! | [`kept_files`](DiskBudget::kept_files) | 1/4, or more | free space + kept files - reserve - the largest write |
//! | [`memtable`](DiskBudget::memtable) | 1/64 | free space + state files |
//! | [`log_segment`](DiskBudget::log_segment) | 1/32 | free space + log - reserve |
//! | [`log_below_snapshot`](DiskBudget::log_below_snapshot) | 1/16 | free space + log - reserve |
//! | [`log_for_backup`](DiskBudget::log_for_backup) | 1/4 | free space + log - reserve |
//! | [`log_for_peers`](DiskBudget::log_for_peers) | 1/2 | free space + log - reserve |
//! | [`log_between_checkpoints`](DiskBudget::log_between_checkpoints) | 1/8 | free space - reserve |
//!
//! The budgets need not add up to the volume. The log shrinks as the state files grow, and the
//! state files tolerate less garbage as the free space runs low.
//!
//! The *reserve* is the free space that writes of new data must leave, so that data can still be
//! deleted from a full volume:
//!
//! | reserve for | bytes |
//! |---|---|
//! | the state files | what the state machine asks for |
//! | [the spare segments of the log](reserve_with_spares) | an eighth on top of the above, plus two small segments |

/// The disk space that the largest command needs, in the log and in the state files together.
const LARGEST_WRITE_BYTES: u64 = 48 << 20;

/// An amount of disk space, if the file system reports it.
///
/// Some file systems, for example ramfs and many FUSE mounts, report no size. This does not mean
/// that they are full. Unknown space imposes no limit, so a full disk is then noticed only when a
/// write fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Space {
    /// The file system does not report the space, or has not been queried yet.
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

/// The size and current usage of a volume. The caller only needs to fill in the fields that its
/// budgets depend on. See the fields of [`DiskBudget`].
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskUsage {
    /// Total size of the volume.
    pub size: Space,
    /// Free space. When computing the log's budgets, include the unused space in its segments.
    pub free: Space,
    /// Bytes that the log uses.
    pub log_bytes: u64,
    /// Bytes that the state files use.
    pub file_bytes: u64,
    /// Bytes that the kept files use. They give way, so the log counts them as free.
    pub kept_bytes: u64,
    /// Bytes that must stay free as a reserve for the state files.
    pub reserved_bytes: u64,
}

/// Upper limits in bytes. A limit is `u64::MAX` if the space that it depends on is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskBudget {
    /// Quota for keys and history if the operator does not set one. Depends on `size`.
    ///
    /// A recovery may need two copies of the store. Each has the records that the quota counts, up
    /// to half as much garbage, and an index that is nearly as large as the records if the values
    /// are empty.
    pub default_quota: u64,
    /// Size of the [kept files](crate::KeptFiles). Depends on `size`, `free`, `kept_bytes` and
    /// `reserved_bytes`.
    ///
    /// They leave a fifth of the volume free, so that they alarm no monitoring. On a volume that is
    /// fuller for other reasons, they take a quarter of what is left.
    pub kept_files: u64,
    /// Free space that may be reserved for the tombstones of keys. Depends on `free` and
    /// `file_bytes`.
    pub deletion_reserve: u64,
    /// Size of a memtable, which also determines how much garbage is tolerated in the state files.
    /// Depends on `free` and `file_bytes`.
    pub memtable: u64,
    /// Size of a new log segment. Depends on `free`, `log_bytes` and `reserved_bytes`, as do the
    /// next three fields.
    pub log_segment: u64,
    /// Amount of log that is kept although a snapshot covers it, for slightly lagging members.
    pub log_below_snapshot: u64,
    /// Log size above which entries are no longer retained for the continuous backup.
    pub log_for_backup: u64,
    /// Log size above which entries are no longer retained for a lagging peer.
    pub log_for_peers: u64,
    /// Amount of new log after which a checkpoint is due. Depends on `free` and `reserved_bytes`.
    pub log_between_checkpoints: u64,
}

impl Space {
    /// Converts a limit back to a space. This is the inverse of [`Self::as_limit`].
    #[must_use]
    pub const fn from_limit(bytes: u64) -> Self {
        if bytes == u64::MAX { Self::Unknown } else { Self::Bytes(bytes) }
    }

    /// Returns the number of bytes, or `u64::MAX` (no limit) if the space is unknown.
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
    /// Converts the result of `statvfs`: the block size, the total number of blocks, and the number
    /// of available blocks.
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
    /// Computes the budgets for a volume. See the table in the [module documentation](self).
    #[must_use]
    pub fn of(usage: DiskUsage) -> Self {
        let for_log =
            usage.free.plus(usage.log_bytes + usage.kept_bytes).minus(usage.reserved_bytes);
        let for_files = usage.free.plus(usage.file_bytes);
        let with_kept = usage.free.plus(usage.kept_bytes);
        let for_kept = with_kept.minus(usage.reserved_bytes).minus(LARGEST_WRITE_BYTES);
        let beyond_a_fifth = with_kept.minus(usage.size.fraction(5)).as_limit();
        Self {
            default_quota: usage.size.fraction(5),
            kept_files: for_kept.fraction(4).max(beyond_a_fifth).min(for_kept.as_limit()),
            deletion_reserve: for_files.fraction(6),
            memtable: for_files.fraction(64),
            log_segment: for_log.fraction(32),
            log_below_snapshot: for_log.fraction(16),
            log_for_backup: for_log.fraction(4),
            log_for_peers: for_log.fraction(2),
            log_between_checkpoints: usage.free.minus(usage.reserved_bytes).fraction(8),
        }
    }
}

/// Returns the free space that a member must report for `reserved_bytes` to be really available to
/// its state files.
///
/// The reported free space includes the log's spare segments, which state files cannot use. On a
/// nearly full volume, the log has at most two spares and the rest of its current segment. Each is
/// 1/32 of the free space, but at least `segment_bytes_min`.
#[must_use]
pub const fn reserve_with_spares(reserved_bytes: u64, segment_bytes_min: u64) -> u64 {
    if reserved_bytes == 0 {
        return 0;
    }
    reserved_bytes + reserved_bytes / 8 + 2 * segment_bytes_min
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    const SIZES: [u64; 5] = [0, 1000, 64 << 20, 100 << 30, 1 << 50];

    /// Returns the maximum number of spares: twice the configured number, and two for the growth that
    /// the log expects.
    fn spares_max() -> u64 {
        2 * Options::default().spares as u64 + 2
    }

    #[test]
    fn the_log_budget_fits_into_the_available_space() {
        for (free, log_bytes) in SIZES.iter().flat_map(|free| SIZES.map(|log| (*free, log))) {
            let usage = DiskUsage { free: Space::Bytes(free), log_bytes, ..DiskUsage::default() };
            let budget = DiskBudget::of(usage);
            let most = budget.log_for_peers + budget.log_between_checkpoints;
            assert!(most + spares_max() * budget.log_segment <= free + log_bytes, "{budget:?}");
            assert!(
                [budget.log_below_snapshot, budget.log_for_backup, budget.log_for_peers]
                    .is_sorted()
            );
        }
    }

    #[test]
    fn spare_segments_do_not_use_the_space_reserved_for_state_files() {
        let segment_bytes_min = Options::default().segment_bytes_start;
        for reserved in SIZES.into_iter().filter(|bytes| *bytes > 0) {
            let free = reserve_with_spares(reserved, segment_bytes_min);
            let budget =
                DiskBudget::of(DiskUsage { free: Space::Bytes(free), ..DiskUsage::default() });
            let spares = (3 * budget.log_segment).max(2 * segment_bytes_min);
            assert!(reserved + spares <= free);
        }
    }

    #[test]
    fn the_log_retains_nothing_in_the_reserve() {
        let (free, reserved_bytes) = (Space::Bytes(1 << 30), 1 << 30);
        let usage = DiskUsage { free, reserved_bytes, log_bytes: 1 << 20, ..DiskUsage::default() };
        let budget = DiskBudget::of(usage);
        assert!(budget.log_for_peers < usage.log_bytes, "{budget:?}");
        assert_eq!(budget.log_between_checkpoints, 0);
    }

    #[test]
    fn kept_files_leave_room_for_everything_else() {
        let kept_mib = |free: u64, kept: u64| {
            let [size, free] = [1000, free].map(|mib| Space::Bytes(mib << 20));
            let (kept_bytes, reserved_bytes) = (kept << 20, 52 << 20);
            let usage =
                DiskUsage { size, free, kept_bytes, reserved_bytes, ..DiskUsage::default() };
            DiskBudget::of(usage).kept_files >> 20
        };
        assert_eq!([kept_mib(900, 0), kept_mib(200, 700)], [700, 700]);
        assert_eq!([kept_mib(180, 0), kept_mib(0, 180), kept_mib(50, 50)], [20, 20, 0]);
    }

    #[test]
    fn a_volume_without_a_size_is_not_full() {
        let full = Volume { size: Space::Bytes(8192), free: Space::Bytes(0) };
        assert_eq!(Volume::from_blocks(4096, 2, 0), full);

        let Volume { size, free } = Volume::from_blocks(4096, 0, 0);
        assert_eq!((size, free), (Space::Unknown, Space::Unknown));
        let usage = DiskUsage {
            size,
            free,
            log_bytes: 7,
            file_bytes: 7,
            kept_bytes: 7,
            reserved_bytes: 1 << 40,
        };
        let budget = DiskBudget::of(usage);
        assert_eq!(
            [budget.default_quota, budget.kept_files, budget.memtable, budget.log_segment],
            [u64::MAX; 4]
        );
    }
}
