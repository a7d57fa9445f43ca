//! The `Range` call: reads a range of keys, and applies the request's filters, sort order and
//! limit.
//!
//! The store returns records in ascending key order, so a request for that order without filters
//! can stop reading at its limit. Any other request has to scan the whole range first.
//!
//! For example, to return the 10 most recently modified keys out of 100,000, the server scans all
//! 100,000 keys in the index, keeps the 10 with the highest `mod_revision`, and reads only their
//! values. See `read/sort.rs`.

use raftwright_protocol::Consistency;
use raftwright_store::{Found, Only, Range, Record};

use crate::backend::Backend;
use crate::kv::keys_of;
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::messages::{RangeRequest, RangeResponse, ResponseHeader};
use crate::read::lazy_message::{Fields, LazyMessage, Records};
use crate::read::long_responses::Batches;
use crate::read::sort::Order;
use crate::read::unread::{Filter, RangeSelection};
use crate::read::view::{NEWEST_ONLY, Totals, View};
use crate::status::{Status, invalid};

/// Protobuf field number of `RangeResponse.kvs`.
const KVS: u32 = 2;

/// The result of a range request.
#[derive(Debug)]
pub(crate) struct Selected {
    pub(crate) records: Records,
    /// Total number of keys in the range, ignoring the limit and the filters.
    pub(super) count: u64,
    /// `true` if the result was truncated.
    pub(super) more: bool,
}

pub(super) const fn filter_of(request: &RangeRequest) -> Filter {
    Filter {
        modified: (request.min_mod_revision, request.max_mod_revision),
        created: (request.min_create_revision, request.max_create_revision),
    }
}

/// Returns the request's sort order, or `None` for ascending key order.
fn order_of(request: &RangeRequest) -> Option<Order> {
    let (target, descends) = (request.sort_target(), request.sort_order() == SortOrder::Descend);
    (target != SortTarget::Key || descends).then_some(Order { target, descends })
}

/// Returns `true` if the records have to be sorted or filtered after they are read.
fn needs_selection(request: &RangeRequest) -> bool {
    order_of(request).is_some() || !filter_of(request).passes_all()
}

/// Since 3.7, etcd answers `keys_only` from its index, which has no leases, unless it has to sort by
/// value.
pub(super) fn fields_of(request: &RangeRequest) -> Fields {
    match (request.keys_only, request.sort_target()) {
        (false, _) => Fields::All,
        (true, SortTarget::Value) => Fields::WithoutValue,
        (true, _) => Fields::WithoutValueAndLease,
    }
}

fn limit_of(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Validates a range request and converts it to a read of a view.
pub(super) fn selection_of(request: &RangeRequest) -> Result<RangeSelection, Status> {
    let range = range_of(request)?;
    let only = if request.keys_only && range.only == Only::All { Only::Keys } else { range.only };
    Ok(RangeSelection {
        parts: [Range { only, limit: 0, ..range }].into(),
        filter: filter_of(request),
        order: order_of(request),
        limit: limit_of(request),
    })
}

/// Validates a range request and converts it to a read in a transaction of the store.
pub(crate) fn range_of(request: &RangeRequest) -> Result<Range, Status> {
    let keys = keys_of(&request.key, &request.range_end)?;
    if !SortOrder::is_valid(request.sort_order) || !SortTarget::is_valid(request.sort_target) {
        return Err(invalid("invalid sort option"));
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
    Ok(Range { revision, limit, only, ..Range::of(keys) })
}

/// Returns the revision that a request reads, or [`NEWEST_ONLY`] if it reads the latest revision.
pub(crate) const fn oldest_wanted(request: &RangeRequest) -> u64 {
    if request.revision > 0 { request.revision.cast_unsigned() } else { NEWEST_ONLY }
}

pub(super) const fn consistency_of(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Local } else { Consistency::Linearizable }
}

impl Selected {
    /// Filters, sorts and limits the records that the store returned for [`range_of`].
    pub(crate) fn of(request: &RangeRequest, found: Found) -> Self {
        let Found { mut records, count, mut more } = found;
        if needs_selection(request) {
            let filter = filter_of(request);
            records.retain(|record| filter.passes(record));
            if let Some(order) = order_of(request) {
                records.sort_unstable_by(|left, right| order.compare(left, right));
            }
            more = records.len() > limit_of(request);
            records.truncate(limit_of(request));
            records.shrink_to_fit();
        }
        Self { records: Records::new(records, fields_of(request)), count, more }
    }

    /// Reads `selection`, which is derived from `request`, from `view`.
    pub(super) async fn read(
        view: &mut View<'_, impl Backend>,
        request: &RangeRequest,
        selection: RangeSelection,
    ) -> Result<Self, Status> {
        let mut records = Records::new(Vec::new(), fields_of(request));
        let Totals { count, more } = view.list(selection, |listed| records.push(listed)).await?;
        Ok(Self { records, count, more })
    }

    pub(crate) fn into_message(self, header: Option<ResponseHeader>) -> LazyMessage {
        let count = self.count.cast_signed();
        let more = self.more;
        let fields = RangeResponse { header, kvs: Vec::new(), more, count };
        LazyMessage::of(&fields).with_records(KVS, self.records)
    }
}

/// Handles `Range`. Send the response with [`read_chunks`](crate::read::long_responses::read_chunks).
pub async fn range(etcd: &impl Backend, request: RangeRequest) -> Result<LazyMessage, Status> {
    let (revision, selected) = select(etcd, &request).await?;
    let mut message = selected.into_message(etcd.header(revision).await?);
    message.is_read = true;
    Ok(message)
}

/// Runs a range request with a small limit. Returns the store's latest revision and the
/// selected records.
pub async fn find(
    etcd: &impl Backend,
    request: &RangeRequest,
) -> Result<(u64, Vec<Record>), Status> {
    let (revision, Selected { mut records, .. }) = select(etcd, request).await?;
    let Some(mut unread) = records.unread.take() else {
        return Ok((revision, records.into_list()));
    };
    let _guard = etcd.caller().admit(unread.len).await;
    let batches = Batches::for_all(&unread);
    let mut list = records.into_list();
    while unread.count > 0 {
        let batch = batches.read(etcd, unread.clone()).await?;
        unread.count -= batch.len();
        list.extend(batch);
    }
    Ok((revision, list))
}

async fn select(etcd: &impl Backend, request: &RangeRequest) -> Result<(u64, Selected), Status> {
    let selection = selection_of(request)?;
    let mut view = View::open(etcd, consistency_of(request), oldest_wanted(request)).await?;
    Ok((view.revision(), Selected::read(&mut view, request, selection).await?))
}
