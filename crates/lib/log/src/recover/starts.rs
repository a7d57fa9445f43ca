//! The file `STARTS`, which lists the earlier boots of the server on this directory.
//!
//! Each boot has an epoch and a random nonce. With this list, other members can distinguish the
//! directory from a copy of it that was started separately.
//!
//! A boot is first recorded in the header of the segment that it starts. Segments are recycled, so
//! each startup adds the boots from the existing headers to this file.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io;

use crate::disk::{Disk, read_file, write_file};
use crate::error::{OpenError, io_error, is_full};
use crate::format::segment::Boot;
use crate::recover::SegmentSet;

pub(crate) const STARTS_NAME: &str = "STARTS";
pub(crate) const STARTS_TEMPORARY_NAME: &str = "STARTS.tmp";
const TITLE: &str = "raft starts";
/// Maximum number of boots in the file. Only the latest are kept, because a server may be in a
/// crash loop for days.
const STARTS_MAX: usize = 100_000;

/// The epoch and nonce of each boot.
type Starts = BTreeSet<(u64, u64)>;

/// Adds the boots from the segment headers to the file `STARTS`, and returns all known boots. Also
/// returns a message for the operator if the file was corrupt or the disk is full.
pub(crate) fn record_starts(
    disk: &dyn Disk,
    found: &SegmentSet,
) -> Result<(Vec<Boot>, Option<String>), OpenError> {
    let (mut starts, mut note) = read(disk).map_err(io_error(disk, STARTS_NAME, "read"))?;
    let known = starts.len();
    let headers = found.segments.iter().filter_map(|segment| segment.header.as_ref());
    starts.extend(headers.map(|header| (header.boot.epoch, header.boot.nonce)));
    if starts.len() > known {
        while starts.len() > STARTS_MAX {
            starts.pop_first();
        }
        match write(disk, &starts) {
            // The latest boots remain in the segment headers for a while, so the next startup can
            // try again.
            Err(error) if is_full(&error) => {
                let path = disk.path(STARTS_NAME);
                note = Some(format!("{}: cannot record earlier startups: {error}", path.display()));
            }
            written => written.map_err(io_error(disk, STARTS_NAME, "write"))?,
        }
    }
    let boot = |(epoch, nonce)| Boot { epoch, nonce };
    Ok((starts.into_iter().map(boot).collect(), note))
}

/// Reads the file `STARTS`. Returns an empty set if the file is missing or corrupt, with a message
/// for the operator if it is corrupt.
fn read(disk: &dyn Disk) -> io::Result<(Starts, Option<String>)> {
    let bytes = match read_file(disk, STARTS_NAME, u64::MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((Starts::new(), None)),
        read => read?,
    };
    if let Some(starts) = decode(&bytes) {
        return Ok((starts, None));
    }
    let path = disk.path(STARTS_NAME);
    let note = format!("{} is corrupt; rebuilding it from the segment headers", path.display());
    Ok((Starts::new(), Some(note)))
}

/// Atomically replaces the file `STARTS`. The change is durable when this returns.
fn write(disk: &dyn Disk, starts: &Starts) -> io::Result<()> {
    write_file(disk, STARTS_TEMPORARY_NAME, encode(starts).as_bytes())?;
    disk.rename(STARTS_TEMPORARY_NAME, STARTS_NAME)?;
    disk.sync_dir(".")
}

fn encode(starts: &Starts) -> String {
    let mut text = format!("{TITLE}\n");
    for (epoch, nonce) in starts {
        let _written = writeln!(text, "{epoch} {nonce:016x}");
    }
    let crc = crc32c::crc32c(text.as_bytes());
    let _written = writeln!(text, "checksum {crc:08x}");
    text
}

fn decode(bytes: &[u8]) -> Option<Starts> {
    let text = std::str::from_utf8(bytes).ok()?;
    let (body, last) = text.split_at(text.rfind("checksum ")?);
    if last != format!("checksum {:08x}\n", crc32c::crc32c(body.as_bytes())) {
        return None;
    }
    let start = |line: &str| {
        let (epoch, nonce) = line.split_once(' ')?;
        Some((epoch.parse().ok()?, u64::from_str_radix(nonce, 16).ok()?))
    };
    body.strip_prefix(TITLE)?.strip_prefix('\n')?.lines().map(start).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_what_it_encodes_and_nothing_that_is_corrupt() {
        let starts = Starts::from([(1, 7), (2, u64::MAX), (900, 0)]);
        let text = encode(&starts);
        let lines = "raft starts\n1 0000000000000007\n2 ffffffffffffffff\n900 0000000000000000\n";
        assert!(text.starts_with(lines), "{text}");
        assert_eq!(decode(text.as_bytes()), Some(starts));
        for bit in 0..text.len() * 8 {
            let mut bad = text.clone().into_bytes();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bad), None, "bit {bit}");
        }
        assert!((0..text.len()).all(|length| decode(&text.as_bytes()[..length]).is_none()));
    }
}
