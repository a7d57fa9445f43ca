//! The `RangeStream` call, which returns the result of a range read in several gRPC messages. Only
//! the last message has the `header`, `more` and `count` fields.
//!
//! The records are read in the same way as for `Range`, and the messages are sent as one long
//! response. Both calls therefore have the same permission checks, memory accounting and
//! throttling.

use std::mem;

use crate::backend::Backend;
use crate::kv::range::{
    Selected, consistency_of, fields_of, filter_of, oldest_wanted, range, range_of, selection_of,
};
use crate::messages::RangeRequest;
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::read::lazy_message::{LazyMessage, Records};
use crate::read::unread::Listed;
use crate::read::view::{Totals, View};
use crate::status::{Code, Status};

/// Protobuf field number of the only field of `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;

/// Number of records in the first message, and the target size of later messages in bytes. etcd
/// uses the same values.
const FIRST_RECORDS: usize = 10;
const TARGET_BYTES: usize = 1536 * 1024;

/// A message is closed once it reaches this size in bytes, because gRPC cannot carry a message of 2
/// GiB.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Rejects invalid requests, and the options that etcd does not support in `RangeStream`.
fn check_options(request: &RangeRequest) -> Result<(), Status> {
    range_of(request)?;
    let has_default_order = matches!(
        (request.sort_order(), request.sort_target()),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
    );
    let what = if !has_default_order {
        "custom sort orders"
    } else if !filter_of(request).passes_all() {
        "revision filters"
    } else {
        return Ok(());
    };
    Err(Status::with_text(Code::Unimplemented, format!("RangeStream does not support {what}")))
}

/// Returns the number of records for the next message, given the record count and size of the
/// previous message. The count is doubled or halved to approach [`TARGET_BYTES`].
fn next_count(count: usize, bytes: usize) -> usize {
    if bytes < TARGET_BYTES / 2 {
        count * 2
    } else if bytes > TARGET_BYTES * 2 {
        (count / 2).max(1)
    } else {
        count
    }
}

/// Returns all messages of the stream, already framed for gRPC, as a single [`LazyMessage`].
pub async fn range_stream(
    etcd: &impl Backend,
    request: RangeRequest,
) -> Result<LazyMessage, Status> {
    check_options(&request)?;
    if request.sort_target() != SortTarget::Key {
        // etcd's validation accepts a request that has a sort target but no sort order, and the
        // result is still sorted. etcd sorts each message separately, whereas this server sends
        // the whole sorted result in one message.
        return Ok(range(etcd, request).await?.into_field(RANGE_RESPONSE).into_frame());
    }
    let selection = selection_of(&request)?;
    let mut view = View::open(etcd, consistency_of(&request), oldest_wanted(&request)).await?;

    let no_records = || Records::new(Vec::new(), fields_of(&request));
    let mut all = LazyMessage::default();
    let mut records = no_records();
    let mut batch_size = FIRST_RECORDS;
    all.is_read = true;
    let mut add_one = |record: Listed<'_>| {
        if records.count() == batch_size || records.bytes() >= MESSAGE_BYTES_MAX {
            batch_size = next_count(batch_size, records.bytes());
            let records = mem::replace(&mut records, no_records());
            let message = Selected { records, count: 0, more: false }.into_message(None);
            all.append(message.into_field(RANGE_RESPONSE).into_frame());
        }
        records.push(record);
    };
    let add = |listed: Listed<'_>| match listed {
        Listed::Read(list) => {
            for record in list {
                add_one(Listed::Read(vec![record]));
            }
        }
        unread @ Listed::Unread { .. } => add_one(unread),
    };
    let Totals { count, more } = view.list(selection, add).await?;

    let header = etcd.header(view.revision()).await?;
    let last = Selected { records, count, more }.into_message(header);
    all.append(last.into_field(RANGE_RESPONSE).into_frame());
    Ok(all)
}
