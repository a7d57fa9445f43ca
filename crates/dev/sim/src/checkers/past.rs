//! Reads a member's past with the code of `raft history`, and compares it with the model.
//!
//! - Every change after [`Bounds::listed_after`] is listed once, newest first, with its date and author.
//! - The values before and after each change are right. After [`Bounds::reach`], they are also known.
//! - The reach is not later than the compaction, and only an administrator reads beyond that.
//!
//! A read may find that a kept file is missing or corrupt, so it is judged by the bounds at its end.
//! [`super::kept_history`] checks that the reach rises only for a reason.

use raftwright_core::Index;
use raftwright_history::{Change, History, Source, Value};
use raftwright_store::{
    Bounds, PastAnswer, PastQuery, PastView, Position, Query, Record, Revert, Selection,
    StoreAnswer, StoreRejection,
};

use super::map::MapModel;
use super::{CheckResult, Checkers};

const CHECKER: &str = "past";

struct Member(PastView);

/// What an administrator has read from one member.
struct Past {
    bounds: Bounds,
    /// Newest first.
    changes: Vec<Change>,
    /// The values before and after each change.
    values: Vec<[Value; 2]>,
    reverts: Vec<Revert>,
}

impl Source for Member {
    type Error = StoreRejection;

    fn ask(&self, query: &Query) -> Result<StoreAnswer, StoreRejection> {
        Ok(self.0.ask(query))
    }
}

impl Checkers {
    /// Checks the past of the selected keys on a member whose last command has the index `applied`.
    pub(crate) fn check_past(
        &mut self,
        host: usize,
        view: PastView,
        applied: Index,
        selection: Selection,
    ) {
        let checked = match read_past(&Member(view), selection.clone()) {
            Ok(past) => compare_past(&self.applied.map, &past, applied, &selection)
                .map_err(|what| format!("{what}; {:?}", past.bounds)),
            Err(StoreRejection::Unreadable) if self.may_be_unreadable(host) => Ok(()),
            Err(rejection) => Err(format!("the past cannot be read: {rejection}")),
        };
        self.record_result(CHECKER, checked.map_err(|what| format!("host {host}: {what}")));
    }

    /// Checks the response to a client that has asked for the first page of a list of changes.
    pub(super) fn check_page_of_changes(
        &mut self,
        query: &PastQuery,
        with_compacted: bool,
        answer: Result<&StoreAnswer, &StoreRejection>,
    ) {
        let PastQuery::Changes(query) = query else { return };
        let Ok(StoreAnswer::Past(bounds, PastAnswer::Changes { changes, next })) = answer else {
            return self.fail(CHECKER, format!("{query:?} returned {answer:?}"));
        };
        if !with_compacted && bounds.reach != bounds.compacted {
            self.fail(CHECKER, format!("{query:?} has read compacted history: {bounds:?}"));
        }
        let after = query.after.max(bounds.listed_after);
        let through = bounds.newest.min(query.before.revision().saturating_sub(1));
        let expected = self.applied.map.expected_events(&query.selection.keys, after, through);
        let listed = changes.iter().filter(|(at, _)| at.revision() > after);
        let checked = compare_lists(listed.map(|(_, record)| record), &expected, next.is_none());
        self.record_result(CHECKER, checked.map_err(|what| format!("{query:?}: {what}")));
    }
}

fn read_past(member: &Member, selection: Selection) -> Result<Past, StoreRejection> {
    let history = History::open(member, selection, true)?;
    let mut changes = Vec::new();
    let mut list = history.changes(Position::after(history.bounds().newest), 0);
    while let Some(page) = list.next_page()? {
        changes.extend(page);
    }
    history.attribute(&mut changes)?;

    let mut values = Vec::new();
    history.read_values(
        &Vec::from_iter(changes.iter().map(|it| [it, it])),
        |_, before, after| {
            values.push([before, after]);
            Ok(true)
        },
    )?;
    let reverts = history.reverts()?;
    Ok(Past { bounds: history.bounds(), changes, values, reverts })
}

fn compare_past(map: &MapModel, past: &Past, applied: Index, selection: &Selection) -> CheckResult {
    let Bounds { reach, listed_after, compacted, newest } = past.bounds;
    let oldest = map.oldest_revision(applied);
    if newest != map.revision_at(applied)
        || ![listed_after, reach, compacted, oldest + 1].is_sorted()
    {
        return Err(format!(
            "the bounds are wrong at index {applied}, with changes after {oldest}"
        ));
    }
    if past.reverts != map.reverts_at(applied) {
        return Err(format!(
            "{:?} are not the reverts {:?}",
            past.reverts,
            map.reverts_at(applied)
        ));
    }

    let expected = map.expected_events(&selection.keys, 0, newest);
    compare_lists(past.changes.iter().map(|it| &it.record), &expected, false)?;
    if let Some(missing) = expected.iter().rev().nth(past.changes.len())
        && missing.mod_revision() > listed_after
    {
        return Err(format!("the list ends before {missing:?}"));
    }
    if past.values.len() != past.changes.len() {
        return Err(format!("{} of {} changes have values", past.values.len(), past.changes.len()));
    }

    for ((change, values), record) in
        past.changes.iter().zip(&past.values).zip(expected.iter().rev())
    {
        let attribution = map.attributions.get(&change.revision());
        if change.attribution.as_ref() != attribution {
            return Err(format!("{change:?} should have {attribution:?}"));
        }
        let after = Some(record.clone()).filter(|it| !it.is_deleted());
        let expected = [map.record_before(record), after].map(Value::from);
        let is_right = |(value, expected): (&Value, &Value)| {
            value == expected || *value == Value::Unknown && change.revision() <= reach
        };
        if !values.iter().zip(&expected).all(is_right) {
            return Err(format!("{change:?} has the values {values:?}, expected {expected:?}"));
        }
    }
    Ok(())
}

/// Checks that `listed` are the newest of the `expected` changes in reverse, or all of them if the list
/// `is_complete`. Ignores their values.
fn compare_lists<'a>(
    listed: impl Iterator<Item = &'a Record>,
    expected: &[Record],
    is_complete: bool,
) -> CheckResult {
    let mut expected = expected.iter().rev();
    for record in listed {
        let next = expected.next();
        if next.is_none_or(|it| (it.key(), it.meta()) != (record.key(), record.meta())) {
            return Err(format!("{record:?} is listed in place of {next:?}"));
        }
    }
    match expected.next() {
        Some(missing) if is_complete => Err(format!("the list ends before {missing:?}")),
        _ => Ok(()),
    }
}
