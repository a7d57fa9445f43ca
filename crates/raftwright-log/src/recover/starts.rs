//! STARTS: the earlier starts of this directory's log. Each start has a number and a random mark,
//! so that other members can tell a directory from a copy that was started separately.
//!
//! A start records the ones before it, as found in the headers of the segments. Its own number and
//! mark are in the header of its new segment.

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
/// Highest number of starts in the file, which keeps the latest ones: a server may restart
/// continually for days.
const STARTS_MAX: usize = 100_000;

/// Number and mark of each start.
type Starts = BTreeSet<(u64, u64)>;

/// Reads the list of earlier starts of this server, and adds those that only the log records so
/// far. Also returns a message for the operator, if there is a problem.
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
            // The segments' headers contain the latest starts for a while: the next start tries
            // again.
            Err(error) if is_full(&error) => {
                let path = disk.path(STARTS_NAME);
                note = Some(format!("{}: earlier starts not kept: {error}", path.display()));
            }
            written => written.map_err(io_error(disk, STARTS_NAME, "write"))?,
        }
    }
    let boot = |(epoch, nonce)| Boot { epoch, nonce };
    Ok((starts.into_iter().map(boot).collect(), note))
}

/// Reads the file STARTS, which lists earlier starts of this server; returns none if it is missing
/// or damaged.
fn read(disk: &dyn Disk) -> io::Result<(Starts, Option<String>)> {
    let bytes = match read_file(disk, STARTS_NAME, u64::MAX) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((Starts::new(), None)),
        read => read?,
    };
    let starts = decode(&bytes);
    let note = starts.is_none().then(|| {
        let path = disk.path(STARTS_NAME);
        format!("{} is damaged, and made anew from what the log knows", path.display())
    });
    Ok((starts.unwrap_or_default(), note))
}

/// Replaces the file STARTS, which lists earlier starts of this server. The change is durable when
/// this returns.
fn write(disk: &dyn Disk, starts: &Starts) -> io::Result<()> {
    write_file(disk, STARTS_TEMPORARY_NAME, encode(starts).as_bytes())?;
    disk.rename(STARTS_TEMPORARY_NAME, STARTS_NAME)?;
    disk.sync_dir(".")
}

fn encode(starts: &Starts) -> String {
    let mut text = format!("{TITLE}\n");
    for (epoch, nonce) in starts {
        let _ = writeln!(text, "{epoch} {nonce:016x}");
    }
    let crc = crc32c::crc32c(text.as_bytes());
    let _ = writeln!(text, "checksum {crc:08x}");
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
    fn decodes_what_it_encodes_and_nothing_that_is_damaged() {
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
