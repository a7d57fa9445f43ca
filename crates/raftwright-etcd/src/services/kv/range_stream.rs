//! `RangeStream`: the answer to a range in several gRPC messages. Only the last has the header, `more` and `count`.
//!
//! The records are found as for `Range`, and the messages are sent like one long response. So both calls have the
//! same permissions, charges and turns.

use std::mem;

use raftwright_store::Only;

use crate::message::{Kind, Message, Records};
use crate::messages::RangeRequest;
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::services::kv::KvService;
use crate::services::kv::range::{
    Selected, consistency_of, count_and_more, has_filters, oldest_wanted, range_of,
};
use crate::status::{Code, Status};
use crate::unread::Listed;

/// Number of the only field of a `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;

/// Number of records in the first message, and the bytes that later ones aim at, as in etcd.
const FIRST_RECORDS: usize = 10;
const TARGET_BYTES: usize = 1536 * 1024;

/// Bytes after which a message gets no further record, because gRPC cannot carry 2 GiB.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

fn check_options(request: &RangeRequest) -> Result<(), Status> {
    range_of(request)?;
    let has_default_order = matches!(
        (request.sort_order(), request.sort_target()),
        (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)
    );
    let what = if !has_default_order {
        "custom sort orders"
    } else if has_filters(request) {
        "revision filters"
    } else {
        return Ok(());
    };
    Err(Status::with_text(Code::Unimplemented, format!("RangeStream does not support {what}")))
}

/// Returns the number of records for the message after one with this many records and bytes.
fn next_count(count: usize, bytes: usize) -> usize {
    if bytes < TARGET_BYTES / 2 {
        count * 2
    } else if bytes > TARGET_BYTES * 2 {
        (count / 2).max(1)
    } else {
        count
    }
}

impl KvService<'_> {
    /// Returns all messages of the stream, with their gRPC frames.
    pub(super) async fn range_stream(&self, request: RangeRequest) -> Result<Message, Status> {
        check_options(&request)?;
        if request.sort_target() != SortTarget::Key {
            // A target without an order passes etcd's check, and sorts. etcd sorts each message by itself.
            return Ok(self.range(request).await?.into_field(RANGE_RESPONSE).into_frame());
        }
        let range = range_of(&request)?;
        let mut view = self.etcd.view(consistency_of(&request), oldest_wanted(&request)).await?;
        let shared_at = view.shared_at();

        let no_records = || Records::new(Vec::new(), !request.keys_only);
        let mut all = Message::default();
        let mut records = no_records();
        let mut batch_size = FIRST_RECORDS;
        let mut found = 0;
        all.kind = Kind::Read;
        let add = |record: Listed<'_>| {
            if records.count() == batch_size || records.bytes() >= MESSAGE_BYTES_MAX {
                batch_size = next_count(batch_size, records.bytes());
                let records = mem::replace(&mut records, no_records());
                let message =
                    Selected { records, count: 0, more: false, shared_at }.into_message(None);
                all.append(message.into_field(RANGE_RESPONSE).into_frame());
            }
            records.push(record);
            found += 1;
        };
        let has_all = range.only != Only::Count && view.list(&range, add).await?;

        let (count, more) = count_and_more(&view, &range, found, has_all).await?;
        let header = self.etcd.header(view.revision()).await?;
        let last = Selected { records, count, more, shared_at }.into_message(header);
        all.append(last.into_field(RANGE_RESPONSE).into_frame());
        Ok(all)
    }
}
