//! Replaces a corrupt value-log file.
//!
//! The new file contains exactly the records that the index needs from the span of the old file.
//! Each one comes from the old file or from the first peer that has it, and must match the checksum
//! in the index. A corrupt record that is dead is thus simply dropped.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bytes::{Buf, Bytes};
use raftwright_replica::{RepairPeers, StateFiles, Writing};

use super::{FetchKind, TreeCheckpoint};
use crate::Record;
use crate::lsm::sstable::{Entry, SsTableWriter, TableKind};
use crate::lsm::value_log::{ValueLogFile, key_of};
use crate::lsm::{Revision, checksum_of};
use crate::repair::{has_room, no_copy, take_piece};

/// Number of index entries that are visited between two pauses. It also limits the number of
/// changes in a request.
pub(super) const ENTRIES_PER_STEP: u64 = 1 << 16;

/// What the index knows about a live record.
struct Wanted {
    rev: Revision,
    size: u32,
    checksum: u32,
    /// Number of bytes that the change adds to the history.
    weight: i64,
    /// The record, if it is a tombstone. The index describes those completely.
    tombstone: Option<Record>,
}

/// Searches a file that has lost its inner pages for the records of `changes`, which are as for
/// [`FetchKind::Records`].
pub(super) fn search(
    log_file: &ValueLogFile,
    changes: &[(Revision, Bytes)],
) -> BTreeMap<Revision, Bytes> {
    let table = &log_file.table;
    let read = |rev: Revision, offset: u64| {
        let at = changes.binary_search_by_key(&rev, |(rev, _)| *rev).ok()?;
        let mut piece = &changes[at].1[..];
        let (size, checksum) = (piece.try_get_u32_le().ok()?, piece.try_get_u32_le().ok()?);
        // The file is known to be corrupt, and may end within the record.
        let copy = table.file.read(offset, size as usize).ok()?;
        (checksum_of(&Record::from_bytes(&copy)?) == checksum).then(|| Bytes::from(copy))
    };
    let mut found = BTreeMap::new();
    if let (Some((first, _)), Some((last, _))) = (changes.first(), changes.last()) {
        table.search_entries(&(*first..=*last), |rev, offset| {
            if !found.contains_key(&rev) {
                found.extend(read(rev, offset).map(|copy| (rev, copy)));
            }
        });
    }
    found
}

impl Wanted {
    /// Returns the change with which [`FetchKind::Records`] asks for this record.
    fn change(&self) -> (Revision, Bytes) {
        (self.rev, [self.size.to_le_bytes(), self.checksum.to_le_bytes()].concat().into())
    }

    /// Returns the record if `copy` is intact.
    fn accept(&self, copy: &[u8]) -> Option<Record> {
        let record = Record::from_bytes(copy)?;
        let is_intact = checksum_of(&record) == self.checksum;
        (is_intact
            && record.size() == u64::from(self.size)
            && record.mod_revision() == self.rev.main)
            .then_some(record)
    }
}

impl TreeCheckpoint {
    /// Replaces the value-log file at position `at`.
    pub(super) async fn rewrite_log_file(
        &mut self,
        at: usize,
        dir: &StateFiles,
        peers: &RepairPeers,
    ) -> io::Result<()> {
        let start = self.set.span_start(at);
        let end = self.set.log_files[at].end;
        let wanted = self.live_records(start..end, peers).await?;

        let mut writer =
            SsTableWriter::new(TableKind::ValueLog, dir, Writing::Uncached, &self.storage);
        let mut rest = &wanted[..];
        while !rest.is_empty() {
            let (mut count, mut bytes) = (0, 0);
            while count < rest.len().min(ENTRIES_PER_STEP as usize)
                && has_room(bytes, rest[count].size as usize)
            {
                bytes += rest[count].size as usize;
                count += 1;
            }
            let batch;
            (batch, rest) = rest.split_at(count);
            for (wanted, record) in batch.iter().zip(self.collect_records(batch, peers).await?) {
                let (key, weight) = (key_of(wanted.rev), wanted.weight);
                writer.push(Entry { key, weight, value: record.as_bytes() })?;
            }
            peers.pause().await;
        }

        // Without a live record there is no new file, and the next file takes over the span.
        let new = writer.finish()?.map(|table| ValueLogFile::new(table, end, self.base));
        self.set.log_files.splice(at..=at, new);
        Ok(())
    }

    /// Scans the index for the live records in `span`, and returns them in revision order.
    async fn live_records(
        &self,
        span: Range<Revision>,
        peers: &RepairPeers,
    ) -> io::Result<Vec<Wanted>> {
        let mut versions = self.set.index.all_versions()?;
        let mut wanted = Vec::new();
        // Whether a newer version hides the remaining versions of the current key.
        let mut is_hidden = false;
        for visited in 1_u64.. {
            is_hidden &= versions.key() == Some(versions.consumed_key());
            let Some((entry, replaced_bytes)) = versions.next_change()? else { break };
            let is_history = entry.rev.main > self.oldest;
            let is_live = is_history || !is_hidden && !entry.is_tombstone();
            is_hidden = entry.rev.main <= self.base;
            if is_live && span.contains(&entry.rev) {
                let own_bytes = if entry.is_tombstone() { entry.size } else { 0 };
                let weight = i64::from(replaced_bytes) + i64::from(own_bytes);
                let key = versions.consumed_key();
                wanted.push(Wanted {
                    rev: entry.rev,
                    size: entry.size,
                    checksum: entry.checksum(key),
                    weight,
                    tombstone: entry.is_tombstone().then(|| Record::deleted(key, entry.rev.main)),
                });
            }
            if visited.is_multiple_of(ENTRIES_PER_STEP) {
                peers.pause().await;
            }
        }
        wanted.sort_unstable_by_key(|wanted| wanted.rev);
        Ok(wanted)
    }

    /// Returns an intact copy of each wanted record.
    async fn collect_records(
        &self,
        wanted: &[Wanted],
        peers: &RepairPeers,
    ) -> io::Result<Vec<Record>> {
        let changes = Vec::from_iter(wanted.iter().map(Wanted::change));
        let own = self.copies(&changes);
        let mut records: Vec<Option<Record>> = wanted
            .iter()
            .zip(own)
            .map(|(wanted, copy)| wanted.tombstone.clone().or_else(|| wanted.accept(&copy?)))
            .collect();

        for peer in 0..peers.count() {
            let missing: Vec<usize> =
                (0..wanted.len()).filter(|at| records[*at].is_none()).collect();
            if missing.is_empty() {
                break;
            }
            let asked = missing.iter().map(|at| (changes[*at].0, &changes[*at].1[..]));
            let request = self.request(FetchKind::Records, asked);
            let Some(mut response) = peers.ask(peer, request).await else { continue };
            for at in missing {
                records[at] = take_piece(&mut response).and_then(|copy| wanted[at].accept(&copy));
            }
        }

        let lost = |wanted: &Wanted| no_copy(&format!("a record of revision {}", wanted.rev.main));
        wanted
            .iter()
            .zip(records)
            .map(|(wanted, record)| record.ok_or_else(|| lost(wanted)))
            .collect()
    }
}
