//! The persistent state of a Raft member: its write-ahead log (WAL), its snapshots and its
//! identity. All I/O goes through the [`Disk`] trait.
//!
//! The files are in the subdirectory [`member/`](layout) of the data directory:
//!
//! ```text
//! NODE         the identity of the directory and its member
//! END          how far the log was durable about a second ago, or at shutdown
//! FEED         the recently applied commands, as of the last graceful shutdown
//! LOCK         locked by the process that is using the directory
//! SHOWN        the log index up to which the state machine's output was printed
//! STARTS       a list of the server's earlier startups
//! wal/NN.seg   the segments of the log
//! snap/        snapshots, which replace the compacted part of the log
//! ```
//!
//! The log is a single stream of blocks, stored in segment files that are preallocated, and
//! recycled after compaction. The stream contains the entries, the term and vote, truncations, and
//! the last known boot of each peer. A single fsync therefore makes a whole group commit durable.
//! `docs/reference/disk-format.md` specifies the format.
//!
//! - [`DataDir`] opens a directory, and [`DataDir::open_log`] recovers its log.
//! - [`LogWriter`] makes a batch of writes durable with one fsync. After an I/O error, all further
//!   writes fail.
//! - [`EndRecorder`] records outside the log where the log ends.
//! - [`LogReader`] reads entries, concurrently with the writer.
//! - [`SpareMaker`] preallocates segment files in the background.
//! - [`Snapshots`] writes, reads, sends and receives snapshots.
//! - [`StateFiles`] creates a state machine's immutable files, which snapshots list and share
//!   instead of containing their data.
//! - [`LogBuffer`] keeps the newest entries in memory.
//! - [`inspect`] reads a directory without changing it, even while a server is using it.
//!
//! # Invariants
//!
//! - A page that was synced is never rewritten until its segment file is recycled.
//! - If durable data is missing, opening the log fails or reports the lost entries. The log is never
//!   silently shortened, unless only writes after the last record in `END` have vanished.
//! - The crate is deterministic: the same calls with the same seed write the same bytes. Only
//!   [`RealDisk`] uses a thread and a clock.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

mod buffer;
mod dir;
mod disk;
mod error;
mod format;
mod inspect;
mod nonces;
mod reader;
mod recover;
mod scrub;
mod snapshot;
mod write;

pub use buffer::LogBuffer;
pub use dir::end::EndRecorder;
pub use dir::layout::{self, is_data_dir, member_dir};
pub use dir::node_file::{
    ForceMark, InitialMember, Lineage, MemberIdentity, NodeState, is_state_machine_name,
};
pub use dir::shown::{Shown, ShownMark};
pub use dir::{DataDir, LockHolder, NewIdentity};
pub use disk::budget::{self as disk_budget, Space};
pub use disk::{Disk, DiskFile, PageCache, RealDisk, reserved_descriptors};
pub use error::{
    OpenError, OtherStateMachine, ReadError, SnapshotError, SpareSegmentError, WriteError, is_full,
    lacks_descriptors,
};
pub use format::entry::{
    ENTRY_HEADER_BYTES, ENTRY_PAYLOAD_BYTES_MAX, Entry, EntryError, Kind, decode_entries,
    encode_entry, encoded_len,
};
pub use format::segment::{Boot, PEERS_MAX, PeerBoot};
pub use inspect::{
    InspectError, InspectedBlock, InspectedEntry, InspectedSegment, Inspection, SegmentContents,
    first_entry, inspect, inspect_without_node, snapshots_of, snapshots_without_node,
};
pub use reader::{Chunk, LogReader};
pub use recover::replay::TornTail;
pub use recover::{Log, RecoveredLog};
pub use scrub::{LogFault, LogScrub};
pub use snapshot::{
    ChosenFile, InspectedSnapshot, KEPT_DIR, KeptFiles, KeptId, ListedFile, ReadProgress, Scrub,
    ScrubStep, SnapshotInfo, SnapshotReader, SnapshotReceiver, Snapshots, Span, StateFile,
    StateFileWriter, StateFiles, StateReader, Writing, choose_files, scratch_files,
};
pub use write::spares::{Options, SpareMaker};
pub use write::{LogWriter, Write, WriteCounters};
