//! SHOWN: the index up to which the state machine's lines were shown. It is written before each
//! line without a sync: after `kill -9` at most the last line is missing and none repeats; after a
//! power cut recent lines may repeat.
//!
//! Two copies are written in turns, so that one damaged or torn copy costs at most the last step.

use std::io;
use std::sync::Arc;

use raftwright_core::Index;

use crate::disk::{Disk, DiskFile, remove_file_if_exists};
use crate::format::le;

pub(crate) const SHOWN_NAME: &str = "SHOWN";
pub(crate) const SHOWN_TEMPORARY_NAME: &str = "SHOWN.tmp";
const COPY_BYTES: usize = 64;
/// Distance between the copies in bytes: each has a page of its own.
const COPY_DISTANCE: u64 = 4096;
const MAGIC: [u8; 8] = *b"RAFTSHOW";
const VERSION: u16 = 1;

/// Value of the file SHOWN, which stores up to which log index the state machine's lines were
/// printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// Lines up to this index were shown.
    At(Index),
    /// The file is missing, damaged or of another cluster; the text gives the reason. The caller
    /// sets the mark to the last recovered index, so that no line repeats, and reports the loss.
    Lost(String),
}

/// The open file SHOWN. It stores the log index up to which the state machine's lines were printed,
/// so that a restart does not print them again.
#[derive(Debug)]
pub struct ShownMark {
    file: Arc<dyn DiskFile>,
    cluster: u128,
    index: Index,
    /// Copy to write next: 0 or 1.
    turn: u64,
}

impl ShownMark {
    /// Returns the log index up to which the state machine's lines were printed.
    #[must_use]
    pub fn index(&self) -> Index {
        self.index
    }

    /// Raises the index in the file SHOWN to `to`, before the state machine's lines up to there are
    /// printed. Never lowers it, and does not sync.
    pub fn advance(&mut self, to: Index) -> io::Result<()> {
        if to <= self.index {
            return Ok(());
        }
        let copy = encode(self.cluster, to);
        self.file.write_at(&[&copy], self.turn * COPY_DISTANCE)?;
        self.turn ^= 1;
        self.index = to;
        Ok(())
    }

    /// Opens the file SHOWN; creates it anew if it is unusable.
    pub(crate) fn open(disk: &dyn Disk, cluster: u128) -> io::Result<(Self, Shown)> {
        Ok(match Self::find(disk, cluster)? {
            Ok(mark @ Self { index, .. }) => (mark, Shown::At(index)),
            Err(what) => {
                let file = Self::create(disk, cluster)?;
                (Self { file, cluster, index: Index(0), turn: 0 }, Shown::Lost(what))
            }
        })
    }

    /// Reads from the file SHOWN up to which log index lines were printed, without changing
    /// anything.
    pub(crate) fn read_shown_index(disk: &dyn Disk, cluster: u128) -> io::Result<Shown> {
        Ok(Self::find(disk, cluster)?.map_or_else(Shown::Lost, |mark| Shown::At(mark.index)))
    }

    /// Returns the mark in the file, or the reason why it is lost.
    fn find(disk: &dyn Disk, cluster: u128) -> io::Result<Result<Self, String>> {
        let file = match disk.open(SHOWN_NAME) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Err(format!("{SHOWN_NAME} is missing")));
            }
            opened => opened?,
        };
        Ok(read(&*file, cluster)?.map(|(index, turn)| Self { file, cluster, index, turn }))
    }

    /// Creates the file SHOWN with index 0: no lines were printed.
    pub(crate) fn create(disk: &dyn Disk, cluster: u128) -> io::Result<Arc<dyn DiskFile>> {
        remove_file_if_exists(disk, SHOWN_TEMPORARY_NAME)?;
        let file = disk.create(SHOWN_TEMPORARY_NAME)?;
        let copy = encode(cluster, Index(0));
        file.write_at(&[&copy], 0)?;
        file.write_at(&[&copy], COPY_DISTANCE)?;
        disk.rename(SHOWN_TEMPORARY_NAME, SHOWN_NAME)?;
        Ok(file)
    }
}

/// Reads the index in the file SHOWN and the copy to write next, or returns the reason why there is
/// no valid index.
fn read(file: &dyn DiskFile, cluster: u128) -> io::Result<Result<(Index, u64), String>> {
    let mut found = [None, None];
    for (turn, segment) in found.iter_mut().enumerate() {
        let mut copy = [0; COPY_BYTES];
        if file.read_at(&mut copy, turn as u64 * COPY_DISTANCE)? == COPY_BYTES {
            *segment = decode(&copy);
        }
    }
    // Cluster 0: the file was created with the directory, before it had a cluster; nothing was
    // shown.
    let foreign = found.iter().flatten().any(|(of, _)| *of != 0 && *of != cluster);
    let usable = |copy: &Option<(u128, Index)>| match copy {
        Some((of, index)) if *of == cluster => Some(*index),
        Some((0, _)) if !foreign => Some(Index(0)),
        _ => None,
    };
    let [even, odd] = [usable(&found[0]), usable(&found[1])];
    Ok(match even.max(odd) {
        // The copy with the mark was written last, so the other one is next.
        Some(index) => Ok((index, u64::from(even >= odd))),
        None if foreign => Err(format!("{SHOWN_NAME} is of another cluster")),
        None => Err(format!("{SHOWN_NAME} is damaged")),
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

/// Decodes the cluster id and the index in a copy of the file SHOWN; returns `None` if the copy is
/// damaged or of an unknown version.
fn decode(copy: &[u8; COPY_BYTES]) -> Option<(u128, Index)> {
    let crc = crc32c::crc32c(&copy[..COPY_BYTES - 4]);
    let valid = copy.starts_with(&MAGIC)
        && le::u16_at(copy, 8) == VERSION
        && le::u32_at(copy, COPY_BYTES - 4) == crc;
    valid.then(|| (le::u128_at(copy, 16), Index(le::u64_at(copy, 32))))
}
