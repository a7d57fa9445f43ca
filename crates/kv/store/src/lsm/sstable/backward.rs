//! A cursor that reads the entries of an SSTable in descending order.

use std::io;
use std::sync::Arc;

use super::{Entry, Key, Page, SsTable};
use crate::lsm::ReadMode;

/// A backward-only position in an SSTable. It must not be used after an error.
#[derive(Debug)]
pub(in crate::lsm) struct BackwardCursor {
    table: Arc<SsTable>,
    before: Key<'static>,
    /// The pages from the root down to the current leaf, each with the number of its entries that the
    /// cursor has not passed yet.
    path: Vec<(Arc<Page>, usize)>,
}

impl BackwardCursor {
    /// Creates a cursor at the last entry before the key `before`.
    pub(in crate::lsm) fn new(table: Arc<SsTable>, before: Key<'static>) -> io::Result<Self> {
        let root = table.root(ReadMode::Streaming)?;
        let mut cursor = Self { table, before, path: Vec::new() };
        cursor.enter(root);
        cursor.descend()?;
        Ok(cursor)
    }

    /// Returns the current entry, or `None` if the cursor has passed the first entry.
    pub(in crate::lsm) fn entry(&self) -> Option<Entry<'_>> {
        self.path.last().map(|(leaf, left)| leaf.entry(left - 1))
    }

    /// Moves to the previous entry.
    pub(in crate::lsm) fn retreat(&mut self) -> io::Result<()> {
        self.pass_entry();
        self.descend()
    }

    fn pass_entry(&mut self) {
        if let Some((_, left)) = self.path.last_mut() {
            *left -= 1;
        }
    }

    /// Returns the height of the page that would extend the path, or `None` below a leaf.
    fn next_height(&self) -> Option<u8> {
        usize::from(self.table.metadata.height).checked_sub(self.path.len()).map(|it| it as u8)
    }

    fn enter(&mut self, page: Arc<Page>) {
        // The entry of an inner page has the last key of its child, so the first child that reaches
        // `before` may still begin earlier.
        let is_inner = self.next_height() != Some(0);
        let left = (page.find(self.before, 0) + usize::from(is_inner)).min(page.len());
        self.path.push((page, left));
    }

    /// Extends the path to the next leaf that has an entry left.
    fn descend(&mut self) -> io::Result<()> {
        while let Some((page, left)) = self.path.last() {
            if *left == 0 {
                self.path.pop();
                self.pass_entry();
                continue;
            }
            let Some(height) = self.next_height() else { break };
            let pointer = self.table.child(page.entry(left - 1))?.pointer;
            self.enter(self.table.page(pointer, height, ReadMode::Streaming)?);
        }
        Ok(())
    }
}
