//! The on-disk format of the log. A segment file contains blocks, and a block contains entries.
//! `docs/reference/disk-format.md` specifies the exact layout.

pub(crate) mod block;
pub(crate) mod entry;
pub(crate) mod le;
pub(crate) mod sector;
pub(crate) mod segment;

/// Version of the disk format. It is stored in `NODE`, in segment headers and in snapshot files.
pub(crate) const DISK_FORMAT: u16 = 3;
