//! Formats of the bytes in the log. `docs/reference/disk-format.md` describes them.

pub(crate) mod block;
pub(crate) mod entry;
pub(crate) mod le;
pub(crate) mod sector;
pub(crate) mod segment;

/// Version of the disk format. NODE, segment headers and snapshot files all carry it.
pub(crate) const DISK_FORMAT: u16 = 3;
