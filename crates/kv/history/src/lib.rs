//! Lists the changes of keys, finds their old values, and decides how to undo them.
//!
//! `raft history`, `raft revert` and the console all use this code. It does no I/O of its own: a [`Source`]
//! runs its queries on a cluster, a backup or a view of one member.
//!
//! - [`History::changes`] lists changes without their values, newest first.
//! - [`History::read_values`] then fetches the values before and after some of them.
//! - [`History::candidates`] finds the keys that a revert concerns, and [`Rules::judge`] decides on each.

mod changes;
mod undo;
mod values;

use std::cell::Cell;

use raftwright_store::{
    ATTRIBUTIONS_MAX, Attribution, Author, Bounds, Moment, PastAnswer, PastQuery, Position, Query,
    Record, Revert, Selection, StoreAnswer, StoreRejection,
};

pub use changes::Changes;
pub use undo::{Candidate, Obstacle, Period, Rules, Step, Verdict};
pub use values::Value;

/// A store whose past can be queried.
pub trait Source {
    /// Why a query has failed.
    type Error: From<StoreRejection>;

    /// Runs a query.
    ///
    /// # Errors
    /// Fails if there is no response. A rejection by the store is a response.
    fn ask(&self, query: &Query) -> Result<StoreAnswer, Self::Error>;

    /// Switches to a member that reaches further back than `bounds`, and has all of their revisions.
    /// Returns `false` if there is none.
    fn look_further(&self, _bounds: Bounds) -> bool {
        false
    }
}

/// The history of some keys.
#[derive(derive_more::Debug)]
pub struct History<'a, S> {
    #[debug(skip)]
    source: &'a S,
    selection: Selection,
    /// Only an administrator may read authors and compacted changes.
    is_administrator: bool,
    /// Those of the last response.
    bounds: Cell<Bounds>,
}

/// One change of one key.
#[derive(Clone, Debug)]
pub struct Change {
    /// Where it is in the history.
    pub at: Position,
    /// The key's new record, without its value.
    pub record: Record,
    /// When it was made and by whom, if that is known and was [asked for](History::attribute).
    pub attribution: Option<Attribution>,
}

impl Change {
    /// Returns the revision.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.at.revision()
    }

    /// Returns `create`, `update` or `delete`.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        match self.record.version() {
            0 => "delete",
            1 => "create",
            _ => "update",
        }
    }

    /// Returns the author, if that is known.
    #[must_use]
    pub fn author(&self) -> Option<&Author> {
        self.attribution.as_ref()?.author.as_ref()
    }

    /// Returns `true` if `name` is the author's user name, certificate name or address, or the whole
    /// description of the author.
    #[must_use]
    pub fn is_by(&self, name: &str) -> bool {
        let Some(author) = self.author() else { return false };
        let names = author.user.strip_suffix(')').and_then(|it| it.split_once(" (certificate "));
        author.user == name
            || names.is_some_and(|(user, certificate)| name == user || name == certificate)
            || name.parse().is_ok_and(|address| author.address == Some(address))
            || name.contains(' ') && author.to_string() == name
    }
}

impl<'a, S: Source> History<'a, S> {
    /// Opens the history of the selected keys.
    ///
    /// # Errors
    /// Here and in all other methods: fails if the source does, or rejects a query.
    pub fn open(
        source: &'a S,
        selection: Selection,
        is_administrator: bool,
    ) -> Result<Self, S::Error> {
        let bounds = Bounds { reach: 0, listed_after: 0, compacted: 0, newest: 0 }.into();
        let history = Self { source, selection, is_administrator, bounds };
        history.refresh()?;
        Ok(history)
    }

    /// Returns the bounds as of the last query.
    pub const fn bounds(&self) -> Bounds {
        self.bounds.get()
    }

    /// Returns `true` if the user may read authors and compacted changes.
    pub const fn is_administrator(&self) -> bool {
        self.is_administrator
    }

    /// Returns the current bounds.
    pub fn refresh(&self) -> Result<Bounds, S::Error> {
        self.ask(PastQuery::Bounds)?;
        Ok(self.bounds())
    }

    fn ask(&self, query: PastQuery) -> Result<PastAnswer, S::Error> {
        match self.source.ask(&Query::Past { query, with_compacted: self.is_administrator })? {
            StoreAnswer::Past(bounds, answer) => {
                self.bounds.set(bounds);
                Ok(answer)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Returns `true` if another member reaches further back, and is asked from now on.
    fn look_further(&self) -> Result<bool, S::Error> {
        let has_switched = self.is_administrator && self.source.look_further(self.bounds());
        if has_switched {
            self.refresh()?;
        }
        Ok(has_switched)
    }

    /// Returns `true` if some member knows the state as of `revision`.
    pub fn reaches(&self, revision: u64) -> Result<bool, S::Error> {
        if revision < self.bounds().reach {
            self.look_further()?;
        }
        Ok(self.bounds().reach <= revision)
    }

    /// Finds the revision that was the newest at `date_ms`. `now_ms` is the current time.
    pub fn moment(&self, date_ms: u64, now_ms: u64) -> Result<Moment, S::Error> {
        loop {
            let PastAnswer::Moment(moment) = self.ask(PastQuery::Moment { date_ms, now_ms })?
            else {
                return Err(malformed());
            };
            let is_too_early = matches!(moment, Moment::TooEarly { .. });
            if !is_too_early || self.bounds().reach == 1 || !self.look_further()? {
                return Ok(moment);
            }
        }
    }

    /// Fills in when these changes were made, and for an administrator by whom.
    pub fn attribute(&self, changes: &mut [Change]) -> Result<(), S::Error> {
        let mut by_revision =
            Vec::from_iter(changes.chunk_by_mut(|a, b| a.revision() == b.revision()));
        for groups in by_revision.chunks_mut(ATTRIBUTIONS_MAX) {
            let revisions = groups.iter().map(|group| group[0].revision()).collect();
            let query = Query::Attributions { revisions, with_authors: self.is_administrator };
            let found = match self.source.ask(&query)? {
                StoreAnswer::Attributions(found) => found,
                other => return Err(unexpected(&other)),
            };
            for (group, attribution) in groups.iter_mut().zip(found) {
                group.iter_mut().for_each(|change| change.attribution.clone_from(&attribution));
            }
        }
        Ok(())
    }

    /// Returns `true` if the lease exists.
    pub fn has_lease(&self, id: u64) -> Result<bool, S::Error> {
        Ok(self.ask(PastQuery::Lease(id))? == PastAnswer::Lease(true))
    }

    /// Returns the recent reverts, oldest first.
    pub fn reverts(&self) -> Result<Vec<Revert>, S::Error> {
        let PastAnswer::Reverts(reverts) = self.ask(PastQuery::Reverts)? else {
            return Err(malformed());
        };
        Ok(reverts)
    }
}

fn unexpected<E: From<StoreRejection>>(answer: &StoreAnswer) -> E {
    if let StoreAnswer::Rejected(rejection) = answer { (*rejection).into() } else { malformed() }
}

fn malformed<E: From<StoreRejection>>() -> E {
    StoreRejection::Malformed.into()
}
