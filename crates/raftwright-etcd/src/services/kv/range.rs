//! The `Range` call: reads a range of keys, and applies the request's filters, sort order and
//! limit.
//!
//! The store returns records in ascending key order, so a request for that order without filters
//! can stop reading at its limit. Any other request has to scan the whole range first.
//!
//! For example, to return the 10 most recently modified keys out of 100,000, the server scans all
//! 100,000 keys, sorts them by `mod_revision` and keeps the first 10. If the store is on disk, the
//! scan skips the values, and only the 10 selected values are read afterward.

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

/// Protobuf field number of `RangeResponse.kvs`.
const KVS: u32 = 2;

/// Maximum number of records that are sorted on the serving thread. Longer lists are sorted on a
/// blocking thread.
const INLINE_SORT_MAX: usize = 512;
/// Work units for sorting, per record.
const SORT_WORK: usize = 512;

/// The result of a range request.
#[derive(Debug)]
pub(crate) struct Selected {
    pub(crate) records: Records,
    /// Total number of keys in the range, ignoring the limit and the filters.
    pub(super) count: u64,
    /// `true` if the result was truncated.
    pub(super) more: bool,
    /// See [`Message::shared_at`].
    pub(super) shared_at: Option<u64>,
}

/// Returns `true` if the request filters by modification or creation revision.
pub(super) fn has_filters(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    filters != [0; 4]
}

/// Returns `true` if a record's revisions are within the request's bounds. A bound of 0 means no
/// bound.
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

/// Returns `true` if the records have to be sorted or filtered after they are read.
fn needs_selection(request: &RangeRequest) -> bool {
    let is_sorted =
        request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    !is_sorted || has_filters(request)
}

/// Validates a range request and converts it to a read of the store.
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
    // The limit applies after sorting and filtering, so such a request has to read all records.
    let limit = if needs_selection(request) { 0 } else { request.limit.max(0).cast_unsigned() };
    let revision = request.revision.max(0).cast_unsigned();
    Ok(Range { keys, revision, limit, only })
}

/// Returns the revision that a request reads, or [`NEWEST_ONLY`] if it reads the latest revision.
pub(crate) const fn oldest_wanted(request: &RangeRequest) -> u64 {
    if request.revision > 0 { request.revision.cast_unsigned() } else { NEWEST_ONLY }
}

pub(super) const fn consistency_of(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Local } else { Consistency::Linearizable }
}

/// Returns `true` if it pays to read the values only after selecting the records. That is the case
/// if a limit or filter may discard records, and the selection does not depend on the values.
fn can_defer_values(request: &RangeRequest, range: &Range) -> bool {
    range.only == Only::All
        && !matches!(range.keys, Keys::One(_))
        && request.sort_target() != SortTarget::Value
        && (request.limit > 0 || has_filters(request))
}

/// Computes the `count` and `more` fields of a response, after a scan that returned `found`
/// records. `has_all` says whether that scan reached the end of the range.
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
    /// Filters, sorts and limits the records that the store returned for [`range_of`].
    pub(crate) fn of(request: &RangeRequest, found: Found) -> Self {
        let Found { mut records, count, mut more } = found;
        if needs_selection(request) {
            // `more` is set at this point only if the store truncated the result of a transaction.
            // Sorting an incomplete list could select the wrong records, so return none.
            if more {
                records.clear();
            }
            records.retain(|record| passes_filters(request, record));

            let target = request.sort_target();
            // The sort is stable, so records that compare equal stay in key order for both
            // directions.
            match request.sort_order() {
                SortOrder::Descend => records.sort_by(|left, right| compare(target, right, left)),
                _ => records.sort_by(|left, right| compare(target, left, right)),
            }

            if let Ok(limit) = usize::try_from(request.limit)
                && limit > 0
                && limit < records.len()
            {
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

    /// Runs a range request. Returns the store's latest revision and the selected records.
    pub(crate) async fn find(&self, request: &RangeRequest) -> Result<(u64, Selected), Status> {
        let range = range_of(request)?;
        let mut view = self.etcd.view(consistency_of(request), oldest_wanted(request)).await?;
        Ok((view.revision(), self.select(&mut view, request, &range).await?))
    }

    /// Runs a range request against `view`. `range` must be the result of [`range_of`] for the
    /// request.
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

    /// Runs a range request that sorts or filters, and so has to scan the whole range.
    async fn select_among_all(
        &self,
        view: &mut View<'_>,
        request: &RangeRequest,
        range: &Range,
    ) -> Result<Selected, Status> {
        let reads_values_last = !view.is_in_memory() && can_defer_values(request, range);
        let only = if reads_values_last { Only::Keys } else { range.only };
        let range = &Range { only, ..range.clone() };

        let mut records = Vec::new();
        let mut found = 0;
        let keep = |record| {
            found += 1;
            if !passes_filters(request, &record) {
                return Some(0);
            }
            records.push(record);
            Some(FOUND_BYTES)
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

    /// Runs [`Selected::of`], on a blocking thread if there are many records.
    async fn sort(&self, request: &RangeRequest, found: Found) -> Result<Selected, Status> {
        let count = found.records.len();
        self.etcd.throttle(count * SORT_WORK).await;
        if count <= INLINE_SORT_MAX {
            return Ok(Selected::of(request, found));
        }
        // The blocking task owns the memory charge, because it keeps running if the client
        // disconnects.
        let request = request.clone();
        let charge = self.etcd.charge(count * FOUND_BYTES)?;
        let sorted = spawn_blocking(move || (Selected::of(&request, found), charge)).await;
        sorted.map(|(selected, _)| selected).map_err(|error| Status::refusal(Code::Internal, error))
    }
}
