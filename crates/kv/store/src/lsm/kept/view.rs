//! Reads the kept files together with the live ones. They have no index, so a search by key is a scan.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::KeptFile;
use crate::Record;
use crate::authors::ClosedBlock;
use crate::lsm::sstable::{BackwardCursor, Cursor, Entry, SsTable};
use crate::lsm::tree::locked;
use crate::lsm::value_log::key_of;
use crate::lsm::{FileSet, LsmTree, ReadMode, Revision};

/// The kept history at one moment. It must be taken after the [`FileSet`] that it is read with, because a
/// file is kept before it leaves the newest set.
#[derive(Debug, Default)]
pub(crate) struct KeptView {
    tree: Option<Arc<LsmTree>>,
    /// See [`KeptHistory::reach`](super::KeptHistory::reach).
    pub(crate) reach: u64,
    /// Ordered by the start of their spans.
    files: Vec<KeptFile>,
    authors: Vec<ClosedBlock>,
    /// The file that was opened last, and its position in `files`.
    open: Option<(usize, Arc<SsTable>)>,
}

/// A value-log file that takes part in a scan. Files are ordered by their current records.
struct Scanned {
    rev: Revision,
    start: Revision,
    cursor: BackwardCursor,
    /// Its position among the kept files, unless it is live.
    kept: Option<usize>,
}

impl Ord for Scanned {
    fn cmp(&self, other: &Self) -> Ordering {
        self.rev.cmp(&other.rev)
    }
}

impl PartialOrd for Scanned {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Scanned {
    fn eq(&self, other: &Self) -> bool {
        self.rev == other.rev
    }
}

impl Eq for Scanned {}

fn current_rev(cursor: &BackwardCursor, start: Revision) -> Option<Revision> {
    cursor.entry().map(|entry| entry.key.rev).filter(|rev| *rev >= start)
}

fn find_record(table: &SsTable, rev: Revision) -> io::Result<Option<Record>> {
    let read = |it: Entry<'_>| Record::from_bytes(it.value).filter(|_| it.key.rev == rev);
    table.read_first(key_of(rev), None, ReadMode::Streaming, read)
}

impl KeptView {
    /// Returns what `tree` has kept for a store that can itself read the revisions from `base` on.
    pub(crate) fn of(tree: Option<&Arc<LsmTree>>, base: u64) -> Self {
        let Some(tree) = tree else { return Self { reach: base, ..Self::default() } };
        let state = locked(&tree.kept.state);
        let reach = state.reach.map_or(base, |reach| reach.min(base));
        let (mut files, authors) = (state.files.clone(), state.authors.clone());
        drop(state);
        files.sort_by_key(|file| file.span.start);
        Self { tree: Some(Arc::clone(tree)), reach, files, authors, open: None }
    }

    /// Returns `true` if a file of this view has been given up since.
    pub(crate) fn is_outdated(&self) -> bool {
        let reach = self.tree.as_ref().and_then(|tree| locked(&tree.kept.state).reach);
        self.files.iter().any(|file| Some(file.id.rank) <= reach)
    }

    /// Runs `read` on the kept file at this position.
    fn read<T>(
        &mut self,
        at: usize,
        read: impl FnOnce(&Arc<SsTable>) -> io::Result<T>,
    ) -> io::Result<T> {
        let result = self.open(at).and_then(|table| read(&table));
        result.inspect_err(|error| self.note_failure(at, error))
    }

    fn open(&mut self, at: usize) -> io::Result<Arc<SsTable>> {
        let KeptFile { id, metadata, table, .. } = &self.files[at];
        let open = self.open.as_ref().filter(|(open, _)| *open == at).map(|(_, table)| table);
        if let Some(table) = table.as_ref().or(open) {
            return Ok(Arc::clone(table));
        }
        let tree = self.tree.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let dir = tree.dir().ok_or(io::ErrorKind::NotFound)?;
        let file = dir.kept().ok_or(io::ErrorKind::NotFound)?.open(*id)?;
        let table = SsTable::open(file, *metadata, &tree.storage);
        self.open = Some((at, Arc::clone(&table)));
        Ok(table)
    }

    /// Gives up a file that is missing or corrupt. Any other error may pass.
    fn note_failure(&self, at: usize, error: &io::Error) {
        if let Some(tree) = &self.tree
            && matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidData)
        {
            tree.kept.forget_through(self.files[at].id.rank);
        }
    }

    /// Returns the record of the change `rev`, if a live or a kept file has it.
    pub(crate) fn record_at(
        &mut self,
        live: &FileSet,
        rev: Revision,
    ) -> io::Result<Option<Record>> {
        let has_it = |file: &KeptFile| !file.has_authors && file.span.contains(&rev);
        // Neighbors are usually asked for together.
        if let Some((at, _)) = self.open
            && has_it(&self.files[at])
            && let Some(record) = self.read(at, |table| find_record(table, rev))?
        {
            return Ok(Some(record));
        }
        if let Some(log_file) = live.log_files.get(live.log_file_at(rev))
            && let Some(record) = find_record(&log_file.table, rev)?
        {
            return Ok(Some(record));
        }
        for at in (0..self.files.partition_point(|file| file.span.start <= rev)).rev() {
            if has_it(&self.files[at])
                && let Some(record) = self.read(at, |table| find_record(table, rev))?
            {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Passes each encoded record in `revs` to `visit`, newest first, until that returns `false`. Returns the
    /// position of the record at which it has stopped.
    ///
    /// The GC copies the live records of a file, so several files can have the same record.
    pub(crate) fn scan_backward(
        &mut self,
        live: &FileSet,
        revs: &Range<Revision>,
        mut visit: impl FnMut(Revision, &[u8]) -> io::Result<bool>,
    ) -> io::Result<Option<Revision>> {
        let live = live.spans().map(|(start, it)| (start..it.end, Ok(&it.table)));
        let kept = self.files.iter().enumerate().filter(|(_, file)| !file.has_authors);
        let all = live.chain(kept.map(|(at, file)| (file.span.clone(), Err(at))));
        let within = all.map(|(it, file)| (it.start.max(revs.start)..it.end.min(revs.end), file));
        let mut waiting = Vec::from_iter(within.filter(|(span, _)| !span.is_empty()));
        waiting.sort_by_key(|(span, _)| span.end);

        let mut active: BinaryHeap<Scanned> = BinaryHeap::new();
        let mut visited = revs.end;
        loop {
            let newest = active.peek().map(|it| it.rev);
            if let Some((span, file)) = waiting.pop_if(|(span, _)| Some(span.end) > newest) {
                let begin =
                    |table: &Arc<SsTable>| BackwardCursor::new(Arc::clone(table), key_of(span.end));
                let (cursor, kept) = match file {
                    Ok(table) => (begin(table)?, None),
                    Err(at) => (self.read(at, begin)?, Some(at)),
                };
                if let Some(rev) = current_rev(&cursor, span.start) {
                    active.push(Scanned { rev, start: span.start, cursor, kept });
                }
                continue;
            }

            let Some(mut file) = active.peek_mut() else { return Ok(None) };
            if let Some(entry) = file.cursor.entry().filter(|_| file.rev < visited) {
                visited = file.rev;
                if !visit(visited, entry.value)? {
                    return Ok(Some(visited));
                }
            }
            if let Err(error) = file.cursor.retreat() {
                file.kept.inspect(|at| self.note_failure(*at, &error));
                return Err(error);
            }
            match current_rev(&file.cursor, file.start) {
                Some(rev) => file.rev = rev,
                None => drop(PeekMut::pop(file)),
            }
        }
    }

    /// Passes the blocks of authors that end after `revision` to `visit`, oldest first, until that returns
    /// `false`.
    pub(crate) fn visit_authors(
        &mut self,
        mut revision: u64,
        mut visit: impl FnMut(&ClosedBlock) -> bool,
    ) -> io::Result<()> {
        for at in 0..self.files.len() {
            let (span, from) = (self.files[at].span.clone(), Revision { main: revision, sub: 0 });
            if !self.files[at].has_authors || span.end <= from {
                continue;
            }
            let read = |table: &Arc<SsTable>| {
                let mut cursor = Cursor::new(table, key_of(from), ReadMode::Streaming)?;
                while let Some(entry) = cursor.entry().filter(|it| it.key.rev < span.end) {
                    revision = entry.key.rev.main + 1;
                    let encoded = Bytes::copy_from_slice(entry.value);
                    if !visit(&ClosedBlock { end: revision, encoded }) {
                        return Ok(false);
                    }
                    cursor.advance()?;
                }
                Ok(true)
            };
            if !self.read(at, read)? {
                return Ok(());
            }
        }
        let _stopped = self.authors.iter().filter(|block| block.end > revision).all(visit);
        Ok(())
    }
}
