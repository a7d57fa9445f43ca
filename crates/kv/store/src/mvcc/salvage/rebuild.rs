//! Builds a new store from the readable parts of a checkpoint's files.
//!
//! A store is built in revision order, but the index is in key order. The rebuild therefore takes
//! three steps:
//!
//! 1. Copy the readable entries of the index.
//! 2. Sort the newest entry of each key by revision. A temporary store does the sorting on disk.
//! 3. Read the value log side by side with the sorted entries, and import the current records.

use std::io::{self, Read};
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use raftwright_replica::{ListedFile, StateFile, StateFiles};
use xxhash_rust::xxh3::Xxh3;

use super::{Loss, Salvage, overlaps};
use crate::command::txn::ALL;
use crate::lsm::{Logged, ReadMode, Remains, Revision, checksum_of, read_unverified};
use crate::message_files::MessageFileWriter;
use crate::mvcc::layers::{Layers, NEWEST, Version};
use crate::mvcc::leases::Leases;
use crate::mvcc::record::NO_LEASE;
use crate::snapshot::read_snapshot;
use crate::snapshot_codec::corruption_error;
use crate::{KEY_BYTES_MAX, MapImport, Record, RecordMeta, Storage, Store, has_messages};

/// The newest readable index entry of a key, which is not a tombstone.
struct Indexed {
    rev: Revision,
    checksum: u32,
    /// The key and its metadata, without the value.
    record: Record,
}

/// The state of step 3.
struct Merge<'a, I: Iterator> {
    remains: &'a Remains,
    leases: &'a Leases,
    /// The entries whose records have not been reached yet, in revision order.
    indexed: Peekable<I>,
    import: MapImport,
    log_gaps: Vec<Range<Revision>>,
    placeholder: &'a [u8],
    has_placeholders: bool,
}

impl Salvage {
    /// Replaces the state with what can be read of a checkpoint or a full snapshot.
    pub(super) fn rebuild(
        &mut self,
        from: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        let no_dir = || io::Error::other("the salvage has no directory for new files");
        let dir = self.dir.clone().ok_or_else(no_dir)?;
        let storage = Arc::clone(&self.store.storage);

        let (mut usable, mut map_files) = (Vec::new(), Vec::new());
        for listed in files {
            if !has_messages(&listed) {
                map_files.push(listed);
            } else if is_intact(&listed.file) {
                usable.push(listed);
            } else {
                let (listed, positions) = rewrite_messages(listed, &dir)?;
                usable.push(listed);
                self.losses.push(Loss::Messages(positions));
            }
        }

        // Without the files of the key-value store, this reads everything except the keys.
        self.store = read_snapshot(from, usable, &storage)?;
        self.checkpoint_revision = self.store.revision();
        if !map_files.is_empty() {
            self.rebuild_keys(map_files, &dir, &storage)?;
            self.find_uncertain_ranges();
        }
        Ok(())
    }

    fn rebuild_keys(
        &mut self,
        files: Vec<ListedFile>,
        dir: &StateFiles,
        storage: &Arc<Storage>,
    ) -> io::Result<()> {
        let placeholder = placeholder_for(&files);
        let progress = &*self.progress;
        let show_index = |done, total| progress("reading the index", done, total);
        self.remains = Remains::open(files, dir, storage, &show_index)?;
        let sorted = sort_by_revision(&self.remains, dir, storage, progress)?;
        let sorted = &sorted.map.layers;
        let scan = sorted.scan(&ALL, NEWEST, ReadMode::Streaming)?.existing();

        let old = &self.store.map;
        let leases = old.leases.read();
        let mut import =
            MapImport::new(old.revision, false, u64::MAX)?.with_files(dir.clone(), storage);
        for (id, lease) in leases.iter() {
            import.add_lease(id, lease.ttl_ms, lease.ends_at)?;
        }
        let mut merge = Merge {
            remains: &self.remains,
            leases: &leases,
            indexed: scan.map(|version| Indexed::decode(sorted, &version?)).peekable(),
            import,
            log_gaps: Vec::new(),
            placeholder: &placeholder,
            has_placeholders: false,
        };
        let show_values = |done, total| progress("reading the values", done, total);
        self.remains.read_value_log(&show_values, &mut |logged| merge.add(logged))?;
        while let Some(indexed) = merge.indexed.next() {
            merge.add_indexed(&indexed?, None)?;
        }

        let Merge { import, log_gaps, has_placeholders, .. } = merge;
        let mut map = import.finish()?.map;
        // The history is gone, but a transaction in the log must be accepted or rejected as it was
        // originally, and that can depend on which revisions are compacted.
        map.oldest = old.oldest;
        map.released_through = old.base();
        map.compacted_at = old.compacted_at;
        let (term, timed) = leases.timed();
        drop(leases);
        map.leases.write().take_over(term, 0);
        for id in timed {
            map.leases.write().start_timer(id);
        }
        self.store.map = map;
        self.log_gaps = log_gaps;
        self.placeholder = has_placeholders.then_some(placeholder);
        Ok(())
    }

    /// Determines what the gaps of the index mean for the rebuilt keys.
    fn find_uncertain_ranges(&mut self) {
        for (keys, revisions) in self.remains.index_gaps() {
            if overlaps(&self.log_gaps, revisions) {
                self.losses.push(Loss::Unnamed(keys.clone()));
                self.uncertain_ranges.push(keys);
            }
        }

        // If no key can be missing, the right number of keys proves that none has returned.
        let surplus = self.store.key_count().cast_signed() - self.remains.key_count;
        let may_lack_keys = !self.uncertain_ranges.is_empty();
        if surplus != 0 || may_lack_keys {
            self.deletions_lost_through = Some(self.store.map.oldest);
            self.uncertain_ranges = self.remains.index_gaps().map(|(keys, _)| keys).collect();
        }
        if surplus < 0 && !may_lack_keys {
            self.doubt_all_keys("the index and the value log contradict each other");
        }
    }
}

impl<I: Iterator<Item = io::Result<Indexed>>> Merge<'_, I> {
    fn add(&mut self, logged: Logged) -> io::Result<()> {
        let (rev, record) = match logged {
            Logged::Record(rev, record) => (rev, record),
            Logged::Gap(revisions) => {
                self.log_gaps.push(revisions);
                return Ok(());
            }
        };
        let is_due = |next: &io::Result<Indexed>| !matches!(next, Ok(next) if next.rev > rev);
        while let Some(indexed) = self.indexed.next_if(is_due) {
            let indexed = indexed?;
            if indexed.rev == rev {
                return self.add_indexed(&indexed, Some(&record));
            }
            self.add_indexed(&indexed, None)?;
        }
        self.add_unindexed(rev, &record)
    }

    /// Imports the version of a key that the index describes. `record` is what the value log has at
    /// its revision.
    fn add_indexed(&mut self, indexed: &Indexed, record: Option<&Record>) -> io::Result<()> {
        let (key, meta) = (indexed.record.key(), indexed.record.meta());
        let has_lease = self.has_lease(&indexed.record);
        if let Some(record) = record
            && checksum_of(record) == indexed.checksum
            && has_lease
        {
            return self.import.add_change(key, record.value(), meta);
        }

        // If value-log GC has dropped the record or its lease has ended, then a gap in the index
        // hides a newer version.
        let rev = indexed.rev;
        let is_dropped = record.is_none() && !overlaps(&self.log_gaps, &(rev..rev.next()));
        if (is_dropped || !has_lease) && !self.remains.hidden_versions(key)?.is_empty() {
            return Ok(());
        }
        self.has_placeholders = true;
        let lease = if has_lease { meta.lease } else { NO_LEASE };
        self.import.add_change(key, self.placeholder, RecordMeta { lease, ..meta })
    }

    /// Imports a record that is not the newest readable version of its key, if a gap in the index
    /// may be the reason. A later record of the key replaces it.
    fn add_unindexed(&mut self, rev: Revision, record: &Record) -> io::Result<()> {
        let hidden = self.remains.hidden_versions(record.key())?;
        if hidden.iter().all(|revisions| rev < revisions.start) {
            return Ok(());
        }
        // The current version of a key has an index entry, and its lease exists. Any other record
        // was replaced, so unless a later record follows, the key was deleted.
        if hidden.iter().any(|revisions| revisions.contains(&rev)) && self.has_lease(record) {
            self.import.add_change(record.key(), record.value(), record.meta())
        } else {
            self.import.add_change(record.key(), b"", RecordMeta::deleted_at(rev.main))
        }
    }

    /// Returns `true` unless the record refers to a lease that has ended.
    fn has_lease(&self, record: &Record) -> bool {
        record.lease() == NO_LEASE || self.leases.get(record.lease()).is_some()
    }
}

/// Returns a store whose keys are the encoded [`Indexed`] entries, in revision order.
fn sort_by_revision(
    remains: &Remains,
    dir: &StateFiles,
    storage: &Arc<Storage>,
    progress: &(dyn Fn(&'static str, u64, u64) + Send + Sync),
) -> io::Result<Store> {
    let mut sorted = MapImport::new(1, false, u64::MAX)?.with_files(dir.clone(), storage);
    let mut versions = remains.versions()?;
    let mut count = 0;
    let total = remains.key_count.unsigned_abs();
    while versions.key().is_some() {
        let Some(entry) = versions.consume_key(NEWEST)?.filter(|it| !it.is_tombstone()) else {
            continue;
        };
        let mut bytes = Vec::new();
        bytes.put_u64(entry.rev.main);
        bytes.put_u32(entry.rev.sub);
        bytes.put_u32(entry.checksum(versions.consumed_key()));
        bytes.put_slice(Record::without_value(versions.consumed_key(), entry.meta).as_bytes());
        // Keys are cheaper to scan than values, so the value only takes what a key cannot hold.
        let (key, rest) = bytes.split_at(bytes.len().min(KEY_BYTES_MAX));
        count += 1;
        sorted.add_change(key, rest, RecordMeta::created_at(count + 1))?;
        progress("sorting the keys", count.min(total), total);
    }
    sorted.finish()
}

impl Indexed {
    /// Decodes a key of the store that [`sort_by_revision`] returns.
    fn decode(sorted: &Layers, version: &Version<'_>) -> io::Result<Self> {
        let mut bytes = version.key().to_vec();
        if bytes.len() == KEY_BYTES_MAX {
            bytes.extend(sorted.record(version, ReadMode::Streaming)?.value());
        }
        let mut bytes = &bytes[..];
        let rev = Revision { main: bytes.get_u64(), sub: bytes.get_u32() };
        let checksum = bytes.get_u32();
        let record = Record::from_bytes(bytes);
        Ok(Self {
            rev,
            checksum,
            record: record.ok_or_else(|| corruption_error("an index entry is malformed"))?,
        })
    }
}

/// Returns a value that no client has stored. It is derived from the random names of the files.
fn placeholder_for(files: &[ListedFile]) -> Bytes {
    let mut hash = Xxh3::new();
    for listed in files {
        hash.update(&listed.file.name().to_le_bytes());
    }
    format!("lost value {:032x}", hash.digest128()).into()
}

fn is_intact(file: &StateFile) -> bool {
    io::copy(&mut file.reader(), &mut io::sink()).is_ok()
}

/// Replaces a corrupt message file with one that has the same number of messages. Returns the new
/// file and the positions of its messages.
fn rewrite_messages(listed: ListedFile, dir: &StateFiles) -> io::Result<(ListedFile, Range<u64>)> {
    let (Some(span), Ok(label)) = (listed.span, listed.label[..].try_into()) else {
        return Err(corruption_error("the label of a message file is malformed"));
    };
    let bytes = read_unverified(&listed.file, 0..listed.file.bytes());
    let mut rest = &bytes[..];
    let mut writer = MessageFileWriter::new(dir, span.start as u64)?;
    for position in u64::from_le_bytes(label)..span.end as u64 {
        // A message that cannot be read becomes empty.
        let length = rest.try_get_u32_le().unwrap_or(0) as usize;
        let (message, after) = rest.split_at_checked(length).unwrap_or((&[], &[]));
        if position >= span.start as u64 {
            writer.push(message)?;
        }
        // Skip the message's checksum.
        rest = after.get(4..).unwrap_or(&[]);
    }
    Ok((writer.finish()?, span.start as u64..span.end as u64))
}
