//! A cursor that reads the entries of an SSTable in key order.

use std::io;
use std::sync::Arc;

use super::{Child, Entry, Key, Page, SsTable, Summary};
use crate::lsm::ReadMode;

/// A forward-only position in an SSTable. It must not be used after an error.
#[derive(Debug)]
pub(crate) struct Cursor {
    table: Arc<SsTable>,
    /// The cursor skips the pages that cannot contain these entries.
    wanted: Summary,
    mode: ReadMode,
    /// The pages from the root down to the current leaf, each with the position of its current
    /// entry. Empty once the cursor is past the last entry.
    path: Vec<(Arc<Page>, usize)>,
}

impl Cursor {
    /// Creates a cursor at the first entry at or after `key`.
    pub(in crate::lsm) fn new(
        table: &Arc<SsTable>,
        key: Key<'_>,
        mode: ReadMode,
    ) -> io::Result<Self> {
        Self::searching(table, key, Summary::ANY, mode)
    }

    /// Like [`Self::new`], but the cursor may omit entries that are not `wanted`.
    pub(in crate::lsm) fn searching(
        table: &Arc<SsTable>,
        key: Key<'_>,
        wanted: Summary,
        mode: ReadMode,
    ) -> io::Result<Self> {
        let path = vec![(table.root(mode)?, 0)];
        let mut cursor = Self { table: Arc::clone(table), wanted, mode, path };
        cursor.descend_to(key)?;
        Ok(cursor)
    }

    pub(in crate::lsm) fn table(&self) -> &SsTable {
        &self.table
    }

    /// Returns the current entry, or `None` if the cursor is past the last entry.
    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        self.path.last().map(|(leaf, at)| leaf.entry(*at))
    }

    /// Returns the key of the current entry.
    pub(crate) fn key(&self) -> Option<Key<'_>> {
        self.path.last().map(|(leaf, at)| leaf.key(*at))
    }

    /// Moves to the next entry.
    pub(crate) fn advance(&mut self) -> io::Result<()> {
        let Some((leaf, at)) = self.path.last_mut() else { return Ok(()) };
        *at += 1;
        if *at < leaf.len() { Ok(()) } else { self.descend_to(Key::default()) }
    }

    /// Moves to the first entry at or after `key`. Does nothing if the cursor is already there or
    /// further on.
    pub(crate) fn seek(&mut self, key: Key<'_>) -> io::Result<()> {
        // The target is usually the current entry or the next one, so try those first.
        for _ in 0..2 {
            let Some((leaf, at)) = self.path.last_mut() else { return Ok(()) };
            if key <= leaf.key(*at) {
                return Ok(());
            }
            if *at + 1 < leaf.len() {
                *at += 1;
            }
        }
        self.descend_to(key)
    }

    /// Moves forward to the first entry at or after `key`, starting at the current position in the
    /// last page of the path.
    fn descend_to(&mut self, key: Key<'_>) -> io::Result<()> {
        loop {
            let is_leaf = self.path.len() > usize::from(self.table.metadata.height);
            let Some((page, at)) = self.path.last_mut() else { return Ok(()) };
            *at = page.find(key, *at);
            if *at == page.len() {
                self.path.pop();
                if let Some((_, at)) = self.path.last_mut() {
                    *at += 1;
                }
            } else if is_leaf {
                return Ok(());
            } else {
                let Child { pointer, summary, .. } = self.table.child(page.entry(*at))?;
                if summary.may_contain(self.wanted) {
                    let height = usize::from(self.table.metadata.height) - self.path.len();
                    self.enter(self.table.page(pointer, height as u8, self.mode)?)?;
                } else {
                    *at += 1;
                }
            }
        }
    }

    /// Extends the path with the page that the current entry points to.
    fn enter(&mut self, child: Arc<Page>) -> io::Result<()> {
        // Check that the child's keys lie after the previous entry and end at the key of the parent
        // entry. Without this check, several pointers in a corrupt file could share a page, and a
        // small file could appear to hold an almost endless number of entries.
        let previous_key = self.path.iter().rfind(|(_, at)| *at > 0).map(|(it, at)| it.key(at - 1));
        if previous_key >= Some(child.key(0)) || self.key() != Some(child.key(child.len() - 1)) {
            return Err(self.table.corruption_error("an SSTable is not in order"));
        }
        self.path.push((child, 0));
        Ok(())
    }
}
