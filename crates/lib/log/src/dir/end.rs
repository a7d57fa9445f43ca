//! The file `END`, which records outside the log how far the log was durable.
//!
//! A log whose end was overwritten with zeros, or has reverted to older contents, looks like a log that
//! ends earlier. Only a record elsewhere can tell the difference:
//!
//! ```text
//! END says        the log has     conclusion
//! block 40        blocks 1 to 43  intact, and the record is a little behind
//! block 40        blocks 1 to 25  the entries after block 25 are lost
//! ```
//!
//! The writer only notes its position in memory. Another thread stores that position about once a
//! second, so no write waits for it. The file has two copies of the record, and the older one is
//! overwritten. A crash can therefore make the record older, but never wrong.
//!
//! A record speaks only for the boot that wrote it. The next boot copies what it has learned into its
//! first segment header, and then reuses the numbers of lost blocks.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use raftwright_core::{HardState, LogId, NUMBER_MAX, NodeId, Term};

use crate::disk::{Disk, DiskFile};
use crate::format::le;
use crate::write::spares::SharedLogState;

pub(crate) const END_NAME: &str = "END";
const COPY_BYTES: usize = 128;
/// Offsets of the two copies. Each is in its own page.
const OFFSETS: [u64; 2] = [0, 4096];
const MAGIC: [u8; 8] = *b"RAFTLEND";
const VERSION: u16 = 1;

/// The position of a log after a durable write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogEnd {
    pub(crate) incarnation: u128,
    /// A repair gives the directory a new ID and an empty log.
    pub(crate) id: NodeId,
    pub(crate) epoch: u64,
    pub(crate) segment_seq: u64,
    /// Number of the last block with log data. ATTEST and SEAL blocks do not count.
    pub(crate) block_seq: u64,
    pub(crate) last: LogId,
    pub(crate) hard_state: HardState,
    /// `true` if the log was closed here. Otherwise, later writes may have been acknowledged too.
    pub(crate) is_final: bool,
}

/// Stores the position of the log in the file `END`. Use it from a thread that may block on disk I/O.
#[derive(Clone, Debug)]
pub struct EndRecorder {
    shared: Arc<SharedLogState>,
    /// The record that is known to be durable. The lock also keeps two threads from writing at once.
    recorded: Arc<Mutex<Option<LogEnd>>>,
}

impl EndRecorder {
    /// How often [`Self::record`] should be called, in milliseconds.
    pub const INTERVAL_MS: u64 = 1000;

    pub(crate) fn new(shared: Arc<SharedLogState>) -> Self {
        Self { shared, recorded: Arc::default() }
    }

    /// Durably records the position of the log's last durable write, unless it is recorded already.
    ///
    /// # Errors
    /// Returns any I/O error. The log is not affected, and the next call tries again.
    pub fn record(&self) -> io::Result<()> {
        let mut recorded = self.recorded.lock().unwrap_or_else(PoisonError::into_inner);
        let end = self.shared.pool().end;
        let Some(end) = end.filter(|end| Some(*end) != *recorded) else { return Ok(()) };

        let disk = &*self.shared.disk;
        let (file, is_new) = match disk.open(END_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (disk.create(END_NAME)?, true),
            opened => (opened?, false),
        };
        let [first, second] = read_copies(&*file, end.incarnation, end.id)?;
        let older = usize::from(first.map(LogEnd::order) >= second.map(LogEnd::order));
        file.write_at(&[&end.encode()], OFFSETS[older])?;
        file.sync_data()?;
        // An earlier process may have created the file, and crashed before its name was durable.
        if is_new || recorded.is_none() {
            disk.sync_dir(".")?;
        }
        *recorded = Some(end);
        Ok(())
    }
}

impl LogEnd {
    /// Reads the newest intact record of the member `id` in the directory `incarnation`, if there is one.
    pub(crate) fn read(disk: &dyn Disk, incarnation: u128, id: NodeId) -> io::Result<Option<Self>> {
        let file = match disk.open(END_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened?,
        };
        Ok(read_copies(&*file, incarnation, id)?.into_iter().flatten().max_by_key(|it| it.order()))
    }

    const fn order(self) -> (u64, u64, u64, bool) {
        (self.epoch, self.segment_seq, self.block_seq, self.is_final)
    }

    fn encode(&self) -> [u8; COPY_BYTES] {
        let HardState { term, voted_for } = self.hard_state;
        let mut copy = [0; COPY_BYTES];
        le::put(&mut copy, 0, &MAGIC);
        le::put(&mut copy, 8, &VERSION.to_le_bytes());
        le::put(&mut copy, 10, &[u8::from(self.is_final), u8::from(voted_for.is_some())]);
        le::put_u128(&mut copy, 16, self.incarnation);
        let numbers = [
            self.id.0,
            self.epoch,
            self.segment_seq,
            self.block_seq,
            self.last.index.0,
            self.last.term.0,
            term.0,
            voted_for.unwrap_or_default().0,
        ];
        le::put(&mut copy, 32, numbers.map(u64::to_le_bytes).as_flattened());
        let crc = crc32c::crc32c(&copy[..COPY_BYTES - 4]);
        le::put_u32(&mut copy, COPY_BYTES - 4, crc);
        copy
    }

    /// Returns `None` if the copy is corrupt or has an unknown version.
    fn decode(copy: &[u8; COPY_BYTES]) -> Option<Self> {
        let numbers: [u64; 8] = std::array::from_fn(|at| le::u64_at(copy, 32 + 8 * at));
        let is_valid = copy.starts_with(&MAGIC)
            && le::u16_at(copy, 8) == VERSION
            && le::u32_at(copy, COPY_BYTES - 4) == crc32c::crc32c(&copy[..COPY_BYTES - 4])
            && numbers.iter().all(|number| *number < NUMBER_MAX);
        let [id, epoch, segment_seq, block_seq, last_index, last_term, term, vote] = numbers;
        is_valid.then(|| Self {
            incarnation: le::u128_at(copy, 16),
            id: NodeId(id),
            epoch,
            segment_seq,
            block_seq,
            last: LogId::new(last_index, last_term),
            hard_state: HardState {
                term: Term(term),
                voted_for: (copy[11] == 1).then_some(NodeId(vote)),
            },
            is_final: copy[10] == 1,
        })
    }
}

fn read_copies(
    file: &dyn DiskFile,
    incarnation: u128,
    id: NodeId,
) -> io::Result<[Option<LogEnd>; 2]> {
    let read = |offset| {
        // The rest of a short copy stays zero, and fails the checksum.
        let mut copy = [0; COPY_BYTES];
        file.read_at(&mut copy, offset)?;
        io::Result::Ok(
            LogEnd::decode(&copy).filter(|it| (it.incarnation, it.id) == (incarnation, id)),
        )
    };
    Ok([read(OFFSETS[0])?, read(OFFSETS[1])?])
}
