//! The file `SHOWN`, which stores the log index up to which the state machine's output was printed.
//! It keeps a server from printing the same lines again when it replays its log after a restart.
//!
//! The index is written before each line is printed, without an fsync. After `kill -9`, at most the
//! last line is missing and no line is repeated. After a power failure, recent lines may be
//! repeated.
//!
//! The file holds two copies of the index, which are written alternately. If one copy is corrupt or
//! torn, at most the last update is lost.

use std::io;
use std::sync::Arc;

use raftwright_core::Index;

use crate::disk::{Disk, DiskFile, remove_file_if_exists};
use crate::format::le;

pub(crate) const SHOWN_NAME: &str = "SHOWN";
pub(crate) const SHOWN_TEMPORARY_NAME: &str = "SHOWN.tmp";
const COPY_BYTES: usize = 64;
/// Distance between the two copies in bytes, so that each copy is in its own page.
const COPY_DISTANCE: u64 = 4096;
const MAGIC: [u8; 8] = *b"RAFTSHOW";
const VERSION: u16 = 1;

/// The value read from the file `SHOWN`: the log index up to which the state machine's output was
/// printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The output of all entries up to this index was printed.
    At(Index),
    /// The file is missing, corrupt or from another cluster, and the string says which. The caller
    /// should report this and advance the mark to the last recovered index, so that no line is
    /// printed twice.
    Lost(String),
}

/// The open file `SHOWN`. It stores the log index up to which the state machine's output was
/// printed, so that the output is not printed again after a restart.
#[derive(Debug)]
pub struct ShownMark {
    file: Arc<dyn DiskFile>,
    cluster: u128,
    index: Index,
    /// Copy to write next: 0 or 1.
    next_copy: u64,
}

impl ShownMark {
    /// Returns the log index up to which the state machine's output was printed.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// Raises the stored index to `to`. Call it before printing the output of the entries up to
    /// `to`. It never lowers the index, and does not fsync.
    pub fn advance(&mut self, to: Index) -> io::Result<()> {
        if to <= self.index {
            return Ok(());
        }
        let copy = encode(self.cluster, to);
        self.file.write_at(&[&copy], self.next_copy * COPY_DISTANCE)?;
        self.next_copy ^= 1;
        self.index = to;
        Ok(())
    }

    /// Opens the file `SHOWN`, and recreates it if it is missing or unusable.
    pub(crate) fn open(disk: &dyn Disk, cluster: u128) -> io::Result<(Self, Shown)> {
        Ok(match Self::find(disk, cluster)? {
            Ok(mark @ Self { index, .. }) => (mark, Shown::At(index)),
            Err(what) => {
                let file = Self::create(disk, cluster)?;
                (Self { file, cluster, index: Index(0), next_copy: 0 }, Shown::Lost(what))
            }
        })
    }

    /// Reads the stored index without changing anything.
    pub(crate) fn read_shown_index(disk: &dyn Disk, cluster: u128) -> io::Result<Shown> {
        Ok(match Self::find(disk, cluster)? {
            Ok(mark) => Shown::At(mark.index),
            Err(what) => Shown::Lost(what),
        })
    }

    /// Opens the existing file. The inner error explains why it is missing or unusable.
    fn find(disk: &dyn Disk, cluster: u128) -> io::Result<Result<Self, String>> {
        let file = match disk.open(SHOWN_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Err(format!("{SHOWN_NAME} is missing")));
            }
            opened => opened?,
        };
        Ok(read(&*file, cluster)?.map(|(index, next_copy)| Self {
            file,
            cluster,
            index,
            next_copy,
        }))
    }

    /// Creates the file `SHOWN` with index 0, which means that nothing was printed yet.
    pub(crate) fn create(disk: &dyn Disk, cluster: u128) -> io::Result<Arc<dyn DiskFile>> {
        remove_file_if_exists(disk, SHOWN_TEMPORARY_NAME)?;
        let file = disk.create(SHOWN_TEMPORARY_NAME)?;
        let copy = encode(cluster, Index(0));
        file.write_at(&[&copy], 0)?;
        file.write_at(&[&copy], COPY_DISTANCE)?;
        // Otherwise a power cut could leave the name without the contents, which looks like corruption.
        file.sync_all()?;
        disk.rename(SHOWN_TEMPORARY_NAME, SHOWN_NAME)?;
        Ok(file)
    }
}

/// Returns the stored index and the number of the copy to write next. The inner error explains why
/// neither copy is usable.
fn read(file: &dyn DiskFile, cluster: u128) -> io::Result<Result<(Index, u64), String>> {
    let mut found = [None, None];
    for (number, decoded) in found.iter_mut().enumerate() {
        let mut copy = [0; COPY_BYTES];
        if file.read_at(&mut copy, number as u64 * COPY_DISTANCE)? == COPY_BYTES {
            *decoded = decode(&copy);
        }
    }

    // Cluster ID 0 means that the file was created before the directory joined a cluster, and that
    // nothing was printed since.
    let foreign = found.iter().flatten().any(|(of, _)| *of != 0 && *of != cluster);
    let usable = |copy: &Option<(u128, Index)>| match copy {
        Some((of, index)) if *of == cluster => Some(*index),
        Some((0, _)) if !foreign => Some(Index(0)),
        _ => None,
    };
    let [even, odd] = [usable(&found[0]), usable(&found[1])];
    Ok(match even.max(odd) {
        // Overwrite the copy with the lower index next.
        Some(index) => Ok((index, u64::from(even >= odd))),
        None if foreign => Err(format!("{SHOWN_NAME} is from another cluster")),
        None => Err(format!("{SHOWN_NAME} is corrupt")),
    })
}

fn encode(cluster: u128, index: Index) -> [u8; COPY_BYTES] {
    let mut copy = [0; COPY_BYTES];
    le::put(&mut copy, 0, &MAGIC);
    le::put(&mut copy, 8, &VERSION.to_le_bytes());
    le::put_u128(&mut copy, 16, cluster);
    le::put_u64(&mut copy, 32, index.0);
    let crc = crc32c::crc32c(&copy[..COPY_BYTES - 4]);
    le::put_u32(&mut copy, COPY_BYTES - 4, crc);
    copy
}

/// Decodes the cluster ID and the index in one copy. Returns `None` if the copy is corrupt or has
/// an unknown version.
fn decode(copy: &[u8; COPY_BYTES]) -> Option<(u128, Index)> {
    let crc = crc32c::crc32c(&copy[..COPY_BYTES - 4]);
    let valid = copy.starts_with(&MAGIC)
        && le::u16_at(copy, 8) == VERSION
        && le::u32_at(copy, COPY_BYTES - 4) == crc;
    valid.then(|| (le::u128_at(copy, 16), Index(le::u64_at(copy, 32))))
}
