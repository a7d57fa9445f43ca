//! The list of state files in a snapshot, and the choice of which files a receiver must download.
//!
//! Members split the same records into files in different ways, so a follower that receives a
//! snapshot may already have most of the data under other file names. To detect this, each file can
//! declare the [`Span`] of records that it contains. For example:
//!
//! ```text
//! the leader offers     A: 0..10    B: 10..20    C: 20..30
//! the follower has      X: 0..15    Y: 15..25
//! the follower keeps    X: 0..15    Y: 15..20    C: 20..30
//! ```
//!
//! The follower's files X and Y cover A and B completely, so it downloads only C.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::state_file::{StateFile, StateFileId};

/// A state file, with the metadata that a snapshot stores about it.
#[derive(Clone, Debug)]
pub struct ListedFile {
    /// The file.
    pub file: Arc<StateFile>,
    /// The range of positions that the snapshot uses from this file, or `None` if the file does not
    /// contain the records of a sequence.
    pub span: Option<Span>,
    /// Opaque bytes with which the state machine describes the file, such as the offset and
    /// checksum of its root.
    pub label: Bytes,
}

/// A range of positions in an append-only sequence of records that is the same on all members.
///
/// A member that receives a snapshot does not download a file whose span is covered by its own
/// files. It lists its own files instead, with their spans trimmed to fit. A file may therefore
/// contain records outside its listed span.
///
/// A member may omit records that its state no longer needs, provided that no later state needs
/// them again. This rule is what makes the files of an older state usable for a newer state.
///
/// A snapshot may have several sequences. It must list its spans sorted by sequence, and then by
/// position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// Number of the sequence. The state machine must use a new number whenever the meaning of the
    /// positions changes.
    pub sequence: u64,
    /// First position (inclusive).
    pub start: u128,
    /// End position (exclusive).
    pub end: u128,
}

impl Span {
    /// Returns `true` if this span precedes `other` in a list, and does not overlap it.
    #[must_use]
    pub fn is_before(self, other: Self) -> bool {
        (self.sequence, self.end) <= (other.sequence, other.start)
    }
}

/// One row of a snapshot's list of state files. Its encoding is:
///
/// ```text
/// name u64 | bytes u64 | checksum u32 | has a span u32 | sequence u64 | start u128 |
/// end u128 | length of the label u32 | label
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileRow {
    pub(super) id: StateFileId,
    pub(super) span: Option<Span>,
    pub(super) label: Bytes,
}

impl FileRow {
    pub(super) fn of(listed: &ListedFile) -> Self {
        Self { id: listed.file.id, span: listed.span, label: listed.label.clone() }
    }

    pub(super) fn encode(&self, to: &mut Vec<u8>) {
        let span = self.span.unwrap_or(Span { sequence: 0, start: 0, end: 0 });
        to.put_u64_le(self.id.name);
        to.put_u64_le(self.id.bytes);
        to.put_u32_le(self.id.checksum);
        to.put_u32_le(self.span.is_some().into());
        to.put_u64_le(span.sequence);
        to.put_u128_le(span.start);
        to.put_u128_le(span.end);
        to.put_u32_le(self.label.len() as u32);
        to.put_slice(&self.label);
    }

    /// Decodes all rows of a list. Returns `None` if it is malformed.
    pub(super) fn decode_all(mut list: Bytes) -> Option<Vec<Self>> {
        let mut rows = Vec::new();
        while list.has_remaining() {
            rows.push(Self::decode(&mut list)?);
        }
        Some(rows)
    }

    fn decode(from: &mut Bytes) -> Option<Self> {
        let id = StateFileId {
            name: from.try_get_u64_le().ok()?,
            bytes: from.try_get_u64_le().ok()?,
            checksum: from.try_get_u32_le().ok()?,
        };
        let has_span = from.try_get_u32_le().ok()? != 0;
        let span = Span {
            sequence: from.try_get_u64_le().ok()?,
            start: from.try_get_u128_le().ok()?,
            end: from.try_get_u128_le().ok()?,
        };
        let length = from.try_get_u32_le().ok()? as usize;
        if length > from.len() {
            return None;
        }
        let label = from.split_to(length);
        let is_valid = id.bytes > 0 && (!has_span || span.start < span.end);
        is_valid.then_some(Self { id, span: has_span.then_some(span), label })
    }
}

/// One file in the result of [`choose_files`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChosenFile {
    /// Use the offered file at this position in the list of offered files.
    Offered(usize),
    /// Use the receiver's own file at this position in its list, for the given part of its span.
    Own(usize, Span),
}

/// Chooses the files that make up a received snapshot. An offered file is replaced by the
/// receiver's own files if they cover its span completely.
///
/// `offered` and `own` contain the span of each file. The spans in each list must be sorted and
/// must not overlap. The receiver's files must not be from a newer state than the offered snapshot.
#[must_use]
pub fn choose_files(offered: &[Option<Span>], own: &[Option<Span>]) -> Vec<ChosenFile> {
    let own: Vec<(usize, Span)> =
        own.iter().enumerate().filter_map(|(at, span)| Some((at, (*span)?))).collect();
    let mut chosen = Vec::new();
    for (position, span) in offered.iter().enumerate() {
        let Some(pieces) = span.and_then(|span| cover(span, &own)) else {
            chosen.push(ChosenFile::Offered(position));
            continue;
        };
        for (at, piece) in pieces {
            match chosen.last_mut() {
                // The same local file also covered the previous offered file, so extend its span.
                Some(ChosenFile::Own(last, span)) if *last == at => span.end = piece.end,
                _ => chosen.push(ChosenFile::Own(at, piece)),
            }
        }
    }
    chosen
}

/// Returns the receiver's files that together cover `wanted`, with their spans trimmed to `wanted`.
/// Returns `None` if they leave a gap.
fn cover(wanted: Span, own: &[(usize, Span)]) -> Option<Vec<(usize, Span)>> {
    let first = own.partition_point(|(_, span)| span.is_before(wanted));
    let mut pieces = Vec::new();
    let mut start = wanted.start;
    for (at, span) in &own[first..] {
        if span.sequence != wanted.sequence || !(span.start..span.end).contains(&start) {
            return None;
        }
        let end = span.end.min(wanted.end);
        pieces.push((*at, Span { start, end, ..wanted }));
        if end == wanted.end {
            return Some(pieces);
        }
        start = end;
    }
    None
}

/// Applies [`choose_files`] to the file list of an offered snapshot.
pub(super) fn substitute_own_files(offered: &[FileRow], own: &[FileRow]) -> Vec<FileRow> {
    let spans = |rows: &[FileRow]| Vec::from_iter(rows.iter().map(|row| row.span));
    let row = |chosen| match chosen {
        ChosenFile::Offered(at) => offered[at].clone(),
        ChosenFile::Own(at, span) => FileRow { span: Some(span), ..own[at].clone() },
    };
    choose_files(&spans(offered), &spans(own)).into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds rows from `(name, start, end)` tuples. An empty range means that the file has no
    /// span.
    fn rows(sequence: u64, files: &[(u64, u128, u128)]) -> Vec<FileRow> {
        let row = |&(name, start, end): &(u64, u128, u128)| FileRow {
            id: StateFileId { name, bytes: 1, checksum: 0 },
            span: (start < end).then_some(Span { sequence, start, end }),
            label: Bytes::new(),
        };
        files.iter().map(row).collect()
    }

    #[test]
    fn local_files_replace_the_offered_files_whose_span_they_cover() {
        let offered = rows(0, &[(1, 0, 10), (2, 10, 20), (3, 20, 30), (4, 0, 0)]);
        let own = rows(0, &[(7, 0, 15), (8, 15, 25), (9, 0, 0)]);
        let expected = rows(0, &[(7, 0, 15), (8, 15, 20), (3, 20, 30), (4, 0, 0)]);
        assert_eq!(substitute_own_files(&offered, &own), expected);
    }

    #[test]
    fn each_sequence_is_covered_by_its_own_files() {
        let offered = [rows(1, &[(1, 0, 90), (2, 90, 99)]), rows(2, &[(3, 0, 5), (4, 5, 9)])];
        let own = [rows(1, &[(6, 0, 50), (7, 50, 95)]), rows(2, &[(8, 0, 7)])];
        let expected =
            [rows(1, &[(6, 0, 50), (7, 50, 90), (2, 90, 99)]), rows(2, &[(8, 0, 5), (4, 5, 9)])];
        assert_eq!(substitute_own_files(&offered.concat(), &own.concat()), expected.concat());
    }

    #[test]
    fn local_files_replace_nothing_across_a_gap_or_in_another_sequence() {
        let offered = rows(0, &[(1, 0, 10), (2, 10, 20), (3, 20, 30)]);
        let own = rows(0, &[(7, 0, 12), (8, 14, 40)]);
        let expected = rows(0, &[(7, 0, 10), (2, 10, 20), (8, 20, 30)]);
        assert_eq!(substitute_own_files(&offered, &own), expected);
        assert_eq!(substitute_own_files(&offered, &rows(1, &[(7, 0, 40)])), offered);
    }
}
