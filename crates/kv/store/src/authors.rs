//! Remembers when each revision was created, and by whom.
//!
//! The authors are replicated state. They are kept beside the records instead of inside them, so a
//! record has the same size as before, and no reader of keys can see an author by mistake.
//!
//! They must be small, because they stay in memory and are part of every checkpoint. Consecutive
//! revisions therefore form *blocks*. A block names each of its authors once, and stores one *run* for
//! the revisions that share an author and a millisecond:
//!
//! ```text
//! first revision   20
//! authors          0: alice at 10.0.0.5    1: an expired lease
//! runs             3 revisions by 0 at 12:00:00.000,  1 by 1 after 40 ms,  2 by 0 after 3 ms
//! ```
//!
//! A run typically takes two bytes. Only the newest block is kept decoded. Whole blocks are dropped
//! once their revisions are compacted, or if all blocks together exceed [`BYTES_MAX`]. Each member
//! then keeps them with its [compacted history](crate::Undo).

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::{fmt, mem};

use bytes::Bytes;
use raftwright_replica::{ip_from_bytes, with_ip_bytes};

use crate::lsm::varint::{put_signed, put_varint, take_signed, take_varint};
use crate::snapshot_codec::{SnapshotReader, corruption_error, write_piece};

// These limits affect the replicated state, so a change needs a new commands version.

/// Maximum size of all blocks, in bytes. It bounds memory, however many users and addresses there are.
const BYTES_MAX: usize = 32 << 20;

/// Up to this size in bytes, blocks outlast the history. A key that has not changed since a compaction
/// or a restore then usually still has its author.
const COMPACTED_BYTES_MAX: usize = 256 << 10;

/// A block is closed once it has this many runs or authors.
const RUNS_MAX: usize = 1024;
const AUTHORS_MAX: usize = 256;

/// Why a revision was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A client has put or deleted keys.
    Write,
    /// A client has revoked a lease, which deleted its keys.
    LeaseRevoked,
    /// A lease has expired, which deleted its keys.
    LeaseExpired,
}

/// Who or what has created a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Author {
    /// Why the revision was created.
    pub cause: Cause,
    /// The name that the user had at that time. It is empty if a lease has expired.
    pub user: String,
    /// The client's IP address, as the contacted member saw it. `None` if there was no remote client.
    pub address: Option<IpAddr>,
}

/// When a revision was created, and by whom.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribution {
    /// The leader's wall-clock time, in milliseconds since the Unix epoch.
    pub date_ms: u64,
    /// `None` if the query has not asked for authors.
    pub author: Option<Author>,
}

/// The authors of the recent revisions, oldest first. A clone shares the closed blocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Authors {
    closed: Arc<VecDeque<ClosedBlock>>,
    /// Total size of the closed blocks, in bytes.
    closed_bytes: usize,
    open: Block,
}

#[derive(Clone, Debug)]
pub(crate) struct ClosedBlock {
    /// The revision after the block's last one.
    pub(crate) end: u64,
    pub(crate) encoded: Bytes,
}

/// The authors of consecutive revisions.
#[derive(Clone, Debug, Default)]
pub(crate) struct Block {
    /// The revision after the last one.
    end: u64,
    authors: Vec<Author>,
    runs: Vec<Run>,
}

#[derive(Clone, Copy, Debug)]
struct Run {
    /// Number of revisions.
    count: u64,
    date_ms: u64,
    /// A position in [`Block::authors`].
    author: usize,
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.cause {
            Cause::LeaseExpired => return f.write_str("lease expired"),
            Cause::LeaseRevoked => write!(f, "lease revoked by {}", self.user)?,
            Cause::Write => f.write_str(&self.user)?,
        }
        match self.address {
            Some(address) => write!(f, " at {address}"),
            None => Ok(()),
        }
    }
}

impl Author {
    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        let mut put_piece = |piece: &[u8]| {
            put_varint(to, piece.len() as u64);
            to.extend_from_slice(piece);
        };
        put_piece(self.user.as_bytes());
        match self.address {
            Some(address) => with_ip_bytes(address, put_piece),
            None => put_piece(&[]),
        }
        to.push(self.cause as u8);
    }

    pub(crate) fn decode(from: &mut &[u8]) -> Option<Self> {
        let mut take_piece = || {
            let length = take_varint(from)?;
            from.split_off(..length as usize)
        };
        let Ok(user) = String::from_utf8(take_piece()?.to_vec()) else { return None };
        let address = match take_piece()? {
            [] => None,
            bytes => Some(ip_from_bytes(bytes)?),
        };
        let causes = [Cause::Write, Cause::LeaseRevoked, Cause::LeaseExpired];
        let cause = *causes.get(usize::from(*from.split_off_first()?))?;
        Some(Self { cause, user, address })
    }
}

impl Authors {
    pub(crate) fn is_empty(&self) -> bool {
        self.open.runs.is_empty()
    }

    /// Records that one entry has created the revisions after `before`, up to and including `last`.
    pub(crate) fn record(
        &mut self,
        (before, last): (u64, u64),
        date_ms: u64,
        (cause, user, address): (Cause, &str, Option<IpAddr>),
    ) {
        assert!(before < last, "an entry without a revision has no author");
        assert!(self.open.end <= before + 1, "revision {} has two authors", before + 1);
        let is_full = self.open.runs.len() >= RUNS_MAX || self.open.authors.len() >= AUTHORS_MAX;
        // A restore makes the revision jump.
        if !self.is_empty() && (is_full || self.open.end != before + 1) {
            let block = mem::take(&mut self.open);
            self.push_closed(block.end, block.encode().into_boxed_slice().into());
        }

        let Block { end, authors, runs } = &mut self.open;
        let is_same = |it: &Author| it.address == address && it.cause == cause && it.user == user;
        let author = authors.iter().position(is_same).unwrap_or_else(|| {
            authors.push(Author { cause, user: user.into(), address });
            authors.len() - 1
        });
        match runs.last_mut() {
            Some(run) if (run.date_ms, run.author) == (date_ms, author) => {
                run.count += last - before
            }
            _ => runs.push(Run { count: last - before, date_ms, author }),
        }
        *end = last + 1;
    }

    fn push_closed(&mut self, end: u64, encoded: Bytes) {
        self.closed_bytes += encoded.len();
        Arc::make_mut(&mut self.closed).push_back(ClosedBlock { end, encoded });
    }

    /// Passes the blocks that are no longer needed to `dispose`, given that the history begins after
    /// `oldest`.
    pub(crate) fn forget_old(&mut self, oldest: u64, mut dispose: impl FnMut(ClosedBlock)) {
        while let Some(block) = self.closed.front() {
            let bytes_max = if block.end <= oldest + 1 { COMPACTED_BYTES_MAX } else { BYTES_MAX };
            if self.closed_bytes <= bytes_max {
                return;
            }
            self.closed_bytes -= block.encoded.len();
            Arc::make_mut(&mut self.closed).pop_front().map(&mut dispose);
        }
    }

    /// Returns the blocks that end after `revision`, oldest first.
    pub(crate) fn blocks_from(&self, revision: u64) -> impl Iterator<Item = Block> {
        let first = self.closed.partition_point(|block| block.end <= revision);
        let open = [&self.open].into_iter().filter(move |block| block.end > revision);
        self.closed.range(first..).filter_map(ClosedBlock::decode).chain(open.cloned())
    }

    /// Writes the number of blocks, and each block as a piece.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.closed.len() as u64 + 1).to_le_bytes())?;
        for block in self.closed.iter() {
            write_piece(to, &block.encoded)?;
        }
        write_piece(to, &self.open.encode())
    }

    /// Reads what [`Self::write`] wrote for a store at the revision `newest`.
    pub(crate) fn read(from: &mut SnapshotReader<impl Read>, newest: u64) -> io::Result<Self> {
        let mut authors = Self::default();
        for left in (0..from.u64()?).rev() {
            let encoded = from.piece()?;
            let previous_end = authors.closed.back().map_or(0, |block| block.end);
            let is_in_order = |block: &Block| previous_end < block.end && block.end <= newest + 1;
            let Some(block) = Block::decode(encoded).filter(is_in_order) else {
                return Err(corruption_error("a block of authors is invalid"));
            };
            if left > 0 {
                authors.push_closed(block.end, Bytes::copy_from_slice(encoded));
            } else {
                authors.open = block;
            }
        }
        Ok(authors)
    }
}

impl ClosedBlock {
    pub(crate) fn decode(&self) -> Option<Block> {
        Block::decode(&self.encoded)
    }

    /// Returns the first revision.
    pub(crate) fn start(&self) -> u64 {
        self.decode().map_or(self.end, |block| block.start())
    }
}

impl Block {
    pub(crate) fn start(&self) -> u64 {
        self.end - self.runs.iter().map(|run| run.count).sum::<u64>()
    }

    /// Returns the last revision and the date of each run, oldest first.
    pub(crate) fn dates(&self) -> impl Iterator<Item = (u64, u64)> {
        self.runs.iter().scan(self.start(), |end, run| {
            *end += run.count;
            Some((*end - 1, run.date_ms))
        })
    }

    pub(crate) fn find(&self, revision: u64, with_author: bool) -> Option<Attribution> {
        let mut later = self.end.checked_sub(revision)?.checked_sub(1)?;
        for run in self.runs.iter().rev() {
            if later < run.count {
                let author = with_author.then(|| self.authors[run.author].clone());
                return Some(Attribution { date_ms: run.date_ms, author });
            }
            later -= run.count;
        }
        None
    }

    /// Encodes the end, the number of authors, the authors, and the runs. A run is the difference
    /// to the previous date, and one number that combines its count and its author.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_varint(&mut bytes, self.end);
        put_varint(&mut bytes, self.authors.len() as u64);
        for author in &self.authors {
            author.encode(&mut bytes);
        }
        let mut date_ms = 0;
        for run in &self.runs {
            put_signed(&mut bytes, run.date_ms.wrapping_sub(date_ms).cast_signed());
            put_varint(&mut bytes, (run.count - 1) * self.authors.len() as u64 + run.author as u64);
            date_ms = run.date_ms;
        }
        bytes
    }

    /// Returns `None` if the bytes are not a block with at least one run.
    fn decode(mut from: &[u8]) -> Option<Self> {
        let from = &mut from;
        let end = take_varint(from)?;
        let author_count = take_varint(from).filter(|count| *count > 0)?;
        let authors = (0..author_count).map(|_| Author::decode(from)).collect::<Option<_>>()?;
        let mut runs = Vec::new();
        let (mut date_ms, mut first) = (0_u64, end);
        while !from.is_empty() {
            date_ms = date_ms.wrapping_add_signed(take_signed(from)?);
            let both = take_varint(from)?;
            let count = (both / author_count).checked_add(1)?;
            first = first.checked_sub(count)?;
            runs.push(Run { count, date_ms, author: (both % author_count) as usize });
        }
        (!runs.is_empty()).then_some(Self { end, authors, runs })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address_of(revision: u64) -> Option<IpAddr> {
        Some(std::net::Ipv6Addr::from(u128::from(revision)).into())
    }

    fn find(authors: &Authors, revision: u64) -> Option<Attribution> {
        authors.blocks_from(revision).next()?.find(revision, true)
    }

    fn written(authors: &Authors) -> Vec<u8> {
        let mut bytes = Vec::new();
        authors.write(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn each_revision_keeps_its_author_across_blocks_jumps_and_snapshots() {
        // The clock runs backward, and revisions 2000 to 2099 are skipped.
        let date_of = |revision: u64| 1_000_000 - revision / 3;
        let (mut authors, mut restored) = (Authors::default(), Authors::default());
        for revision in (2..2000).chain(2100..9000) {
            let author = (Cause::Write, "alice", address_of(revision / 2 % 7));
            authors.record((revision - 1, revision), date_of(revision), author);
            restored.record((revision - 1, revision), date_of(revision), author);
            if revision % 500 == 0 {
                let from = &mut SnapshotReader::new(io::Cursor::new(written(&restored)));
                restored = Authors::read(from, revision).unwrap();
            }
        }
        assert_eq!(written(&authors), written(&restored));
        for revision in (0..9100).step_by(11).chain([1, 2, 1999, 2000, 2099, 2100, 8999, 9000]) {
            let address = address_of(revision / 2 % 7);
            let author = Some(Author { cause: Cause::Write, user: "alice".into(), address });
            let is_known = (2..2000).contains(&revision) || (2100..9000).contains(&revision);
            let expected = is_known.then(|| Attribution { date_ms: date_of(revision), author });
            assert_eq!(find(&restored, revision), expected, "revision {revision}");
        }
        assert_eq!(authors.blocks_from(5).next().unwrap().find(5, false).unwrap().author, None);
    }

    #[test]
    fn a_few_clients_need_about_two_bytes_for_each_revision() {
        let mut authors = Authors::default();
        for revision in 2..100_000 {
            let author = (Cause::Write, "kube-apiserver", address_of(revision % 3));
            authors.record((revision - 1, revision), 1_800_000_000_000 + 2 * revision, author);
        }
        assert!(written(&authors).len() < 220_000, "{}", written(&authors).len());
    }

    #[test]
    fn memory_is_bounded_and_compaction_frees_most_of_it() {
        let (mut authors, user) = (Authors::default(), "x".repeat(250));
        for revision in 2..=140_000 {
            authors.record(
                (revision - 1, revision),
                0,
                (Cause::Write, &user, address_of(revision)),
            );
            authors.forget_old(1, drop);
        }
        assert!(authors.closed_bytes <= BYTES_MAX);
        assert!(find(&authors, 2).is_none() && find(&authors, 30_000).is_some());
        authors.forget_old(100_000, drop);
        assert!(find(&authors, 99_000).is_none() && find(&authors, 100_001).is_some());
        authors.forget_old(140_000, drop);
        assert!(authors.closed_bytes <= COMPACTED_BYTES_MAX && find(&authors, 139_500).is_some());
    }
}
