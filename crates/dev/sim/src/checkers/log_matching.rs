//! Checks Log Matching: "If two logs contain an entry with the same index and term, then the logs
//! are identical in all entries up through the given index" (paper, figure 3; `LogMatching` in the
//! TLA+ specification).
//!
//! The checker never compares whole logs. It checks that all entries with the same index and term
//! have the same content and the same predecessor, from which the property follows by induction. It
//! sees every entry that is sent to a peer or submitted to a log.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Index, LogId, Message, Term};
use raftwright_log::{Entry, decode_entries};

use super::{CheckResult, EntryDigest};

/// Checks that an index and a term uniquely identify an entry and its predecessor.
#[derive(Debug, Default)]
pub(super) struct LogMatching {
    /// The term of each entry's predecessor, and the entry's checksum.
    entries: BTreeMap<LogId, (Term, u32)>,
}

impl LogMatching {
    /// Checks that an entry matches all previously seen entries with the same index and term.
    /// `before` is the term of the entry's predecessor.
    pub(super) fn check_entry(&mut self, entry: &Entry, before: Term) -> CheckResult {
        let (id, digest) = (LogId { term: entry.term, index: entry.index }, digest_of(entry));
        let (known_before, checksum) = *self.entries.entry(id).or_insert((before, digest.checksum));
        if checksum != digest.checksum {
            return Err(format!("two different entries have the ID {id}"));
        }
        if known_before != before {
            return Err(format!(
                "{id} follows an entry of term {before}, but of term {known_before} elsewhere"
            ));
        }
        Ok(())
    }

    /// Checks the entries in an AppendEntries message.
    pub(super) fn check_sent_entries(
        &mut self,
        message: &Message,
        slices: &[Bytes],
    ) -> CheckResult {
        let Message::AppendEntries(append) = message else { return Ok(()) };
        let mut before = append.prev_log_id;
        for entry in decode_slices(slices)? {
            if entry.index != before.index.next() {
                return Err(format!("entry {} was sent as the successor of {before}", entry.index));
            }
            self.check_entry(&entry, before.term)?;
            before = LogId { term: entry.term, index: entry.index };
        }
        let last = Index(append.prev_log_id.index.0 + append.entries.len() as u64);
        if before.index != last {
            return Err(format!(
                "a message contains entries up to {}, but declares entries up to {last}",
                before.index
            ));
        }
        Ok(())
    }
}

/// Decodes the log entries in these byte slices.
pub(super) fn decode_slices(slices: &[Bytes]) -> Result<Vec<Entry>, String> {
    let mut entries = Vec::new();
    for slice in slices {
        entries.extend(decode_entries(slice).map_err(|error| error.to_string())?);
    }
    Ok(entries)
}

/// Returns the term of an entry and the checksum of its content.
pub(super) fn digest_of(entry: &Entry) -> EntryDigest {
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&[entry.kind.0]), &entry.payload);
    EntryDigest { term: entry.term, checksum }
}
