//! The durable log: the persistent state of a member of a raft cluster, on a [`Disk`].
//!
//! Below [`member/`](layout), a data directory holds `NODE` (its identity), `LOCK`, `SHOWN`, `STARTS`, the log in
//! `wal/NN.seg`, and snapshots in `snap/`, which replace the log below them. The log is one stream
//! of blocks in segments, which are filled with zeros once and then reused. Entries, term and vote,
//! truncations and the starts of peers are all in this stream, so that one sync makes a whole group
//! commit durable. `docs/reference/disk-format.md` describes the bytes.
//!
//! - [`DataDir`] opens a directory; [`DataDir::open_log`] recovers the log in it.
//! - [`LogWriter`] makes writes durable, many in one sync. After its first failure all calls fail.
//! - [`LogReader`] reads entries during writes; [`SpareMaker`] makes segments ahead of need.
//! - [`Snapshots`] writes, reads, sends and receives snapshots, which share their state files.
//! - [`StateFiles`] creates the files of a state machine that snapshots only list.
//! - [`LogBuffer`] holds the tail of the log in memory, encoded, each entry once.
//! - [`inspect`] reads a directory without changing it, even while a server uses it.
//!
//! **Invariants.** A synced page is not written again while its segment is in use. Durable data
//! that is missing is an error, never a shorter log. Only [`RealDisk`] has a thread and a clock, and
//! the same calls with the same seed write the same bytes.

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
mod snapshot;
mod write;

pub use buffer::LogBuffer;
pub use dir::forced::{is_forced, set_forced};
pub use dir::layout::{self, is_data_dir, member_dir};
pub use dir::node_file::{InitialMember, MemberIdentity, NodeState, is_state_machine_name};
pub use dir::shown::{Shown, ShownMark};
pub use dir::{DataDir, LockHolder, NewIdentity};
pub use disk::budget::{self as disk_budget, Space};
pub use disk::{Disk, DiskFile, FillCallback, RealDisk};
pub use error::{
    OpenError, OtherStateMachine, ReadError, SnapshotError, SpareSegmentError, WriteError, is_full,
};
pub use format::entry::{
    ENTRY_HEADER_BYTES, ENTRY_PAYLOAD_BYTES_MAX, Entry, EntryError, Kind, decode_entries,
    encode_entry, encoded_len,
};
pub use format::segment::{Boot, PEERS_MAX, PeerBoot};
pub use inspect::{
    InspectError, InspectedBlock, InspectedEntry, InspectedSegment, Inspection, SegmentContents,
    inspect, snapshots_of,
};
pub use reader::{Chunk, LogReader};
pub use recover::replay::TornTail;
pub use recover::{Log, RecoveredLog};
pub use snapshot::{
    ChosenFile, InspectedSnapshot, ListedFile, ReadProgress, Scrub, SnapshotInfo, SnapshotReader,
    SnapshotReceiver, Snapshots, Span, StateFile, StateFileWriter, StateFiles, StateReader,
    Writing, choose_files, scratch_files,
};
pub use write::spares::{Options, SpareMaker};
pub use write::{LogWriter, Write, WriteCounters};
