//! `RangeStream`: the answer to a range in several gRPC messages. Only the last has the header, `more` and `count`.
//!
//! The records are found as for `Range`, and the messages are sent like one long response. So both calls have the
//! same permissions, charges and turns.

use crate::message::{Kind, Message, Records};
use crate::messages::RangeRequest;
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::services::kv::KvService;
use crate::services::kv::range::{FOUND_BYTES, Selected, has_filters, range_of};
use crate::status::{Code, Status};

/// Number of the only field of a `RangeStreamResponse`.
const RANGE_RESPONSE: u32 = 1;

/// Number of records in the first message, and the bytes that later ones aim at, as in etcd.
const FIRST_RECORDS: usize = 10;
const TARGET_BYTES: usize = 1536 * 1024;

/// Bytes after which a message gets no further record, because gRPC cannot carry 2 GiB.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Work for moving a record into its message.
const RECORD_WORK: usize = 64;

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
        let (revision, Selected { records, count, more, shared_at }) = self.find(&request).await?;
        let _moved = self.etcd.charge(records.list().len() * FOUND_BYTES)?;

        let mut rest = records.into_list().into_iter();
        let mut all = Message::default();
        let mut batch_size = FIRST_RECORDS;
        all.kind = Kind::Read;
        loop {
            let mut records = Records::new(Vec::new(), !request.keys_only);
            while records.list().len() < batch_size
                && records.bytes() < MESSAGE_BYTES_MAX
                && let Some(record) = rest.next()
            {
                records.push(record);
            }
            if rest.as_slice().is_empty() {
                let last = Selected { records, count, more, shared_at }
                    .into_message(self.etcd.header(revision).await?);
                all.append(last.into_field(RANGE_RESPONSE).into_frame());
                return Ok(all);
            }

            self.etcd.throttle(batch_size * RECORD_WORK).await;
            batch_size = next_count(batch_size, records.bytes());
            let message = Selected { records, count: 0, more: false, shared_at }.into_message(None);
            all.append(message.into_field(RANGE_RESPONSE).into_frame());
        }
    }
}
