//! Reads the entries of an SSTable in order.

use std::io;
use std::sync::Arc;

use super::{Entry, Key, Page, SsTable};
use crate::lsm::ReadMode;

/// A position in an SSTable, which only moves forward. After an error, it must not be used.
#[derive(Debug)]
pub(crate) struct Cursor {
    table: Arc<SsTable>,
    mode: ReadMode,
    /// The pages from the root to the leaf, each with the position in it. Empty after the last entry.
    path: Vec<(Arc<Page>, usize)>,
}

impl Cursor {
    /// Returns a cursor at the first entry from a key on.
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

    /// Returns the entry at the cursor; `None` after the last one.
    pub(crate) fn entry(&self) -> Option<Entry<'_>> {
        self.path.last().map(|(leaf, at)| leaf.entry(*at))
    }

    /// Moves to the next entry.
    pub(crate) fn advance(&mut self) -> io::Result<()> {
        while self.path.pop_if(|(page, at)| *at + 1 == page.len()).is_some() {}
        let Some((_, at)) = self.path.last_mut() else { return Ok(()) };
        *at += 1;
        while self.enter_child()? {}
        Ok(())
    }

    /// Moves to the first entry from a key on, unless the cursor is there or beyond already.
    pub(crate) fn seek(&mut self, key: Key<'_>) -> io::Result<()> {
        // Mostly it is the same entry or the next one.
        for _ in 0..2 {
            if self.entry().is_none_or(|entry| key <= entry.key) {
                return Ok(());
            }
            match self.path.last_mut().filter(|(leaf, at)| *at + 1 < leaf.len()) {
                Some((_, at)) => *at += 1,
                None => break,
            }
        }
        let ends_before = |(page, _): &mut (Arc<Page>, usize)| page.entry(page.len() - 1).key < key;
        while self.path.pop_if(ends_before).is_some() {}
        self.descend_to(key)
    }

    /// Searches for a key from the position in the last page of the path, and in the pages below it.
    fn descend_to(&mut self, key: Key<'_>) -> io::Result<()> {
        while let Some((page, at)) = self.path.last_mut() {
            *at = page.find(key, *at);
            // Only the root can end before the key: any other page was entered because its last key is not below it.
            if *at == page.len() {
                self.path.clear();
            }
            if !self.enter_child()? {
                break;
            }
        }
        Ok(())
    }

    /// Adds the page to which the position points. Returns `false` at a leaf.
    fn enter_child(&mut self) -> io::Result<bool> {
        let height = usize::from(self.table.metadata.height).checked_sub(self.path.len());
        let (Some(height), Some((page, at))) = (height, self.path.last()) else { return Ok(false) };
        let (pointer, _) = self.table.child(page.entry(*at))?;
        let child = self.table.page(pointer, height as u8, self.mode)?;
        // Otherwise pointers could share a page, and a small file would have endless entries.
        let passed = self.path.iter().rfind(|(_, at)| *at > 0).map(|(it, at)| it.entry(at - 1).key);
        let is_between = passed < Some(child.entry(0).key)
            && child.entry(child.len() - 1).key == page.entry(*at).key;
        if !is_between {
            return Err(self.table.damage("an SSTable is not in order"));
        }
        self.path.push((child, 0));
        Ok(true)
    }
}
