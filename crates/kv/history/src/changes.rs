//! Lists changes page by page, newest first.

use raftwright_store::{ChangesQuery, PastAnswer, PastQuery, Position, Selection, StoreRejection};

use crate::{Change, History, Source, malformed};

/// A list of changes that is being read.
#[derive(derive_more::Debug)]
pub struct Changes<'a, S> {
    history: &'a History<'a, S>,
    /// The query for the next page.
    query: ChangesQuery,
    /// Whether the list goes on where changes are missing.
    passes_gaps: bool,
}

impl<S: Source> History<'_, S> {
    /// Lists the changes before a position and after a revision, until some are missing.
    pub fn changes(&self, before: Position, after: u64) -> Changes<'_, S> {
        let selection = self.selection.clone();
        let query = ChangesQuery { selection, after, before, finds_replaced: false, scans: false };
        Changes { history: self, query, passes_gaps: false }
    }

    /// Lists all records of `selection` that are left before a position.
    pub(crate) fn remains(&self, selection: Selection, before: Position) -> Changes<'_, S> {
        let query =
            ChangesQuery { selection, after: 0, before, finds_replaced: true, scans: false };
        Changes { history: self, query, passes_gaps: true }
    }
}

impl<S: Source> Changes<'_, S> {
    /// Returns the next changes, or `None` at the end. A page may be empty.
    pub fn next_page(&mut self) -> Result<Option<Vec<Change>>, S::Error> {
        let Self { history, query, passes_gaps } = self;
        let after = || match passes_gaps {
            true => query.after,
            false => query.after.max(history.bounds().listed_after),
        };
        while query.before <= Position::after(after()) {
            let is_complete = query.before <= Position::after(query.after.max(1));
            if is_complete || !history.look_further()? {
                return Ok(None);
            }
        }

        let asked = after();
        let answer =
            history.ask(PastQuery::Changes(ChangesQuery { after: asked, ..query.clone() }))?;
        let PastAnswer::Changes { changes, next } = answer else { return Err(malformed()) };
        if next.is_some_and(|(before, _)| before >= query.before) {
            return Err(malformed());
        }
        // More may have expired meanwhile, or another member has responded.
        let end = Position::after(asked.max(after()));
        let (before, scans) = next.unwrap_or((end, query.scans));
        (query.before, query.scans) = (before.max(end).min(query.before), scans);
        let known = changes.into_iter().take_while(|(at, _)| *at >= end);
        Ok(Some(known.map(|(at, record)| Change { at, record, attribution: None }).collect()))
    }

    /// Returns the position before which the list continues.
    #[must_use]
    pub const fn position(&self) -> Position {
        self.query.before
    }

    /// If the list has ended early, returns the last revision whose changes may be missing.
    #[must_use]
    pub fn missing_through(&self) -> Option<u64> {
        let before = self.query.before;
        let is_whole = before == Position::after(before.revision().saturating_sub(1));
        let last = before.revision().saturating_sub(is_whole.into());
        // The first change has revision 2.
        (last > self.query.after.max(1)).then_some(last)
    }

    /// Fails if the list has ended early.
    pub fn check_complete(&self) -> Result<(), StoreRejection> {
        self.missing_through().map_or(Ok(()), |oldest| Err(StoreRejection::Compacted { oldest }))
    }

    /// Continues a list that has ended early, with the older changes that were still current when the
    /// history was compacted.
    pub const fn pass_gaps(&mut self) {
        self.passes_gaps = true;
    }
}
