//! Ranges: finding, selecting and sorting their records.

use std::cmp::Ordering;

use raftwright_protocol::Consistency;
use raftwright_store::{Found, Keys, Only, Range, Record};
use tokio::task::spawn_blocking;

use crate::message::{Kind, Message, Records};
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::messages::{RangeRequest, RangeResponse, ResponseHeader};
use crate::services::kv::{KvService, keys_of};
use crate::services::view::{FOUND_BYTES, NEWEST_ONLY, View};
use crate::status::{Code, Status};

/// Number of the field `kvs` of a `RangeResponse`.
const KVS: u32 = 2;

/// Number of records above which they are sorted on another thread, and the work for each.
const SORTED_HERE_MAX: usize = 512;
const SORT_WORK: usize = 512;

/// The answer to a range request.
#[derive(Debug)]
pub(crate) struct Selected {
    pub(crate) records: Records,
    /// Number of keys in the range, whatever the limit and the filters.
    pub(super) count: u64,
    pub(super) more: bool,
    /// See [`Message::shared_at`].
    pub(super) shared_at: Option<u64>,
}

pub(super) fn has_filters(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    filters != [0; 4]
}

/// Returns `true` if the revisions of a record are within the bounds of a request. 0 is no bound.
fn passes_filters(request: &RangeRequest, record: &Record) -> bool {
    let is_between = |revision: u64, min: i64, max: i64| {
        let revision = revision.cast_signed();
        (min == 0 || revision >= min) && (max == 0 || revision <= max)
    };

    let modified = record.mod_revision();
    let created = record.create_revision();
    is_between(modified, request.min_mod_revision, request.max_mod_revision)
        && is_between(created, request.min_create_revision, request.max_create_revision)
}

/// Returns `true` if the records have to be sorted or filtered after they were read.
fn needs_selection(request: &RangeRequest) -> bool {
    let is_sorted =
        request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    !is_sorted || has_filters(request)
}

/// Returns the read that finds the records for a request.
pub(crate) fn range_of(request: &RangeRequest) -> Result<Range, Status> {
    let keys = keys_of(&request.key, &request.range_end)?;
    if !SortOrder::is_valid(request.sort_order) || !SortTarget::is_valid(request.sort_target) {
        return Err(Status::new(Code::InvalidArgument, "invalid sort option"));
    }
    let needs_values = request.sort_target() == SortTarget::Value;
    let only = match (request.count_only, request.keys_only) {
        (true, _) => Only::Count,
        (_, true) if !needs_values => Only::Keys,
        _ => Only::All,
    };
    // The limit applies after sorting and filtering, so these need all records.
    let limit = if needs_selection(request) { 0 } else { request.limit.max(0).cast_unsigned() };
    let revision = request.revision.max(0).cast_unsigned();
    Ok(Range { keys, revision, limit, only })
}

/// Returns the oldest revision that a request reads; [`NEWEST_ONLY`] for the newest.
pub(crate) const fn oldest_wanted(request: &RangeRequest) -> u64 {
    if request.revision > 0 { request.revision.cast_unsigned() } else { NEWEST_ONLY }
}

pub(super) const fn consistency_of(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Local } else { Consistency::Linearizable }
}

/// Returns `true` if a range may drop records that it has found, and needs no values to choose them.
fn drops_unseen_values(request: &RangeRequest, range: &Range) -> bool {
    range.only == Only::All
        && !matches!(range.keys, Keys::One(_))
        && request.sort_target() != SortTarget::Value
        && (request.limit > 0 || has_filters(request))
}

/// Returns the number of keys in a range, and `true` if more are wanted than were found.
pub(super) async fn count_and_more(
    view: &View<'_>,
    range: &Range,
    found: usize,
    has_all: bool,
) -> Result<(u64, bool), Status> {
    let found = found as u64;
    let count = if has_all { found } else { view.count(&range.keys, range.revision).await? };
    Ok((count, count > found && range.only != Only::Count))
}

fn compare(target: SortTarget, left: &Record, right: &Record) -> Ordering {
    let by = |of: fn(&Record) -> u64| of(left).cmp(&of(right));
    match target {
        SortTarget::Key => left.key().cmp(right.key()),
        SortTarget::Version => by(Record::version),
        SortTarget::Create => by(Record::create_revision),
        SortTarget::Mod => by(Record::mod_revision),
        SortTarget::Value => left.value().cmp(right.value()),
    }
}

impl Selected {
    /// Sorts and filters the records that [`range_of`] found.
    pub(crate) fn of(request: &RangeRequest, found: Found) -> Self {
        let Found { mut records, count, mut more } = found;
        if needs_selection(request) {
            // Only the answer to a transaction can be cut. The first of some records may not be the first of all.
            if more {
                records.clear();
            }
            records.retain(|record| passes_filters(request, record));

            let target = request.sort_target();
            // In both directions, equal records stay in the order of their keys.
            match request.sort_order() {
                SortOrder::Descend => records.sort_by(|left, right| compare(target, right, left)),
                _ => records.sort_by(|left, right| compare(target, left, right)),
            }

            let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
            if let Some(limit) = limit.filter(|limit| *limit < records.len()) {
                records.truncate(limit);
                more = true;
            }
            records.shrink_to_fit();
        }
        Self { records: Records::new(records, !request.keys_only), count, more, shared_at: None }
    }

    pub(crate) fn into_message(self, header: Option<ResponseHeader>) -> Message {
        let count = self.count.cast_signed();
        let more = self.more;
        let fields = RangeResponse { header, kvs: Vec::new(), more, count };
        let mut message = Message::of(&fields).with_records(KVS, self.records);
        message.shared_at = self.shared_at;
        message
    }
}

impl KvService<'_> {
    pub(super) async fn range(&self, request: RangeRequest) -> Result<Message, Status> {
        let (revision, selected) = self.find(&request).await?;
        let mut message = selected.into_message(self.etcd.header(revision).await?);
        message.kind = Kind::Read;
        Ok(message)
    }

    /// Returns the newest revision, and the records that a request asks for.
    pub(crate) async fn find(&self, request: &RangeRequest) -> Result<(u64, Selected), Status> {
        let range = range_of(request)?;
        let mut view = self.etcd.view(consistency_of(request), oldest_wanted(request)).await?;
        Ok((view.revision(), self.select(&mut view, request, &range).await?))
    }

    /// Answers a request from a view. `range` is what [`range_of`] returns for it.
    pub(super) async fn select(
        &self,
        view: &mut View<'_>,
        request: &RangeRequest,
        range: &Range,
    ) -> Result<Selected, Status> {
        if needs_selection(request) {
            return Box::pin(self.select_among_all(view, request, range)).await;
        }
        let mut records = Records::new(Vec::new(), !request.keys_only);
        let has_all = range.only != Only::Count && view.list(range, |it| records.push(it)).await?;
        let (count, more) = count_and_more(view, range, records.count(), has_all).await?;
        Ok(Selected { records, count, more, shared_at: view.shared_at() })
    }

    /// Answers a request that sorts or filters.
    async fn select_among_all(
        &self,
        view: &mut View<'_>,
        request: &RangeRequest,
        range: &Range,
    ) -> Result<Selected, Status> {
        let reads_values_last = !view.is_in_memory() && drops_unseen_values(request, range);
        let only = if reads_values_last { Only::Keys } else { range.only };
        let range = &Range { only, ..range.clone() };

        let mut records = Vec::new();
        let mut found = 0;
        let keep = |record| {
            found += 1;
            let is_kept = passes_filters(request, &record);
            records.extend(is_kept.then_some(record));
            Some(if is_kept { FOUND_BYTES } else { 0 })
        };
        let has_all = only != Only::Count && view.scan(range, keep).await?;
        let (count, more) = count_and_more(view, range, found, has_all).await?;

        let mut selected = self.sort(request, Found { records, count, more }).await?;
        if reads_values_last {
            let whole = view.add_values(selected.records.list(), range.revision).await?;
            selected.records = Records::new(whole, true);
        }
        Ok(Selected { shared_at: view.shared_at(), ..selected })
    }

    async fn sort(&self, request: &RangeRequest, found: Found) -> Result<Selected, Status> {
        let count = found.records.len();
        self.etcd.throttle(count * SORT_WORK).await;
        if count <= SORTED_HERE_MAX {
            return Ok(Selected::of(request, found));
        }
        // The work goes on if the client leaves.
        let request = request.clone();
        let charge = self.etcd.charge(count * FOUND_BYTES)?;
        let sorted = spawn_blocking(move || (Selected::of(&request, found), charge)).await;
        sorted.map(|(selected, _)| selected).map_err(|error| Status::refusal(Code::Internal, error))
    }
}
