//! A cursor that reads the entries of an SSTable in key order.

use std::io;
use std::sync::Arc;

use super::{Entry, Key, Page, SsTable};
use crate::lsm::ReadMode;

/// A forward-only position in an SSTable. It must not be used after an error.
#[derive(Debug)]
pub(crate) struct Cursor {
    table: Arc<SsTable>,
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
        let path = vec![(table.root(mode)?, 0)];
        let mut cursor = Self { table: Arc::clone(table), mode, path };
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

    /// Moves to the next entry.
    pub(crate) fn advance(&mut self) -> io::Result<()> {
        // Climb to the nearest page that has another entry, then descend to the first leaf below
        // that entry.
        while self.path.pop_if(|(page, at)| *at + 1 == page.len()).is_some() {}
        let Some((_, at)) = self.path.last_mut() else { return Ok(()) };
        *at += 1;
        while self.enter_child()? {}
        Ok(())
    }

    /// Moves to the first entry at or after `key`. Does nothing if the cursor is already there or
    /// further on.
    pub(crate) fn seek(&mut self, key: Key<'_>) -> io::Result<()> {
        // The target is usually the current entry or the next one, so try those first.
        for _ in 0..2 {
            if self.entry().is_none_or(|entry| key <= entry.key) {
                return Ok(());
            }
            match self.path.last_mut() {
                Some((leaf, at)) if *at + 1 < leaf.len() => *at += 1,
                _ => break,
            }
        }

        // Climb to the nearest page that can contain the key, and search down from there.
        let ends_before = |(page, _): &mut (Arc<Page>, usize)| page.entry(page.len() - 1).key < key;
        while self.path.pop_if(ends_before).is_some() {}
        self.descend_to(key)
    }

    /// Searches for `key`, starting at the current position in the last page of the path and
    /// descending to a leaf.
    fn descend_to(&mut self, key: Key<'_>) -> io::Result<()> {
        while let Some((page, at)) = self.path.last_mut() {
            *at = page.find(key, *at);
            // Only the root can end before `key`. Any other page is on the path because its last
            // key is at or after `key`.
            if *at == page.len() {
                self.path.clear();
            }
            if !self.enter_child()? {
                break;
            }
        }
        Ok(())
    }

    /// Extends the path with the child page that the current entry points to. Returns `false` if
    /// the path already ends at a leaf or is empty.
    fn enter_child(&mut self) -> io::Result<bool> {
        let height = usize::from(self.table.metadata.height).checked_sub(self.path.len());
        let (Some(height), Some((page, at))) = (height, self.path.last()) else { return Ok(false) };
        let (pointer, _) = self.table.child(page.entry(*at))?;
        let child = self.table.page(pointer, height as u8, self.mode)?;

        // Check that the child's keys lie after the previous entry and end at the key of the parent
        // entry. Without this check, several pointers in a corrupt file could share a page, and a
        // small file could appear to hold an almost endless number of entries.
        let previous_key =
            self.path.iter().rfind(|(_, at)| *at > 0).map(|(it, at)| it.entry(at - 1).key);
        let is_between = previous_key < Some(child.entry(0).key)
            && child.entry(child.len() - 1).key == page.entry(*at).key;
        if !is_between {
            return Err(self.table.damage("an SSTable is not in order"));
        }
        self.path.push((child, 0));
        Ok(true)
    }
}
