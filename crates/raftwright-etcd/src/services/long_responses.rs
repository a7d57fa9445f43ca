//! Responses that take many chunks. They refer to records of the store, which cost nothing while its history has them.
//! After that they are charged in full, or they expire. They also expire if their client stops reading.

use std::io;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::{Stream, stream};
use raftwright::budget::Charge;
use tokio::time::Instant;

use crate::locked;
use crate::message::{Chunk, Kind, Message};
use crate::services::Etcd;
use crate::status::Status;

/// Time after which a response expires if its client reads nothing.
pub(crate) const STALL_MAX: Duration = Duration::from_secs(60);

/// Number of chunks of a response that may be on their way to the socket.
const CHUNKS_UNDER_WAY: usize = 3;

/// Memory for a reference to the records of an item, in a list that grows by doubling.
const ITEM_BYTES: usize = 32;

/// All long responses of a server.
#[derive(Debug, Default)]
pub(crate) struct LongResponses(Mutex<Vec<Weak<Mutex<Option<Unsent>>>>>);

#[derive(Debug)]
struct Unsent {
    message: Message,
    charge: Charge,
    last_read: Instant,
}

impl LongResponses {
    /// Ends the responses that have expired. `oldest` is the oldest revision in the store's history.
    pub(crate) fn expire(&self, oldest: u64) {
        locked(&self.0).retain(|response| {
            let Some(response) = response.upgrade() else { return false };
            locked(&response).take_if(|unsent| !unsent.try_keep_alive(oldest)).is_none()
        });
    }
}

impl Unsent {
    /// Charges the full size of the response once its records are compacted. Returns `false` if that fails, or if
    /// the client has stopped reading.
    fn try_keep_alive(&mut self, oldest: u64) -> bool {
        let is_compacted = self.message.shared_at.take_if(|revision| *revision < oldest).is_some();
        if self.last_read.elapsed() > STALL_MAX {
            return false;
        }
        // From now on, only the response may keep its records alive.
        !is_compacted || self.charge.grow(self.message.len()).is_ok()
    }
}

/// Returns the next chunk of a response, or `None` if that has expired, and `true` if it is the last.
fn take_chunk(response: &Mutex<Option<Unsent>>) -> (Option<Chunk>, bool) {
    let mut response = locked(response);
    let Some(unsent) = &mut *response else { return (None, true) };
    unsent.last_read = Instant::now();
    let mut chunk = unsent.message.next_chunk();
    // The last chunk takes the charge along, so that it lasts until that chunk is sent.
    chunk.charge = response.take_if(|unsent| unsent.message.len() == 0).map(|unsent| unsent.charge);
    (Some(chunk), response.is_none())
}

/// Returns the chunks of a response. Those of a read or of a long response are throttled.
pub(crate) fn chunks(
    etcd: Arc<Etcd>,
    message: Message,
) -> Result<impl Stream<Item = io::Result<Chunk>> + Send, Status> {
    let under_way = CHUNKS_UNDER_WAY * message.chunk_bytes_max();
    let chunk_bytes = message.chunk_bytes_max().min(message.len());
    // Records that the store still has cost only the chunks into which they are copied.
    let charged_bytes_max = if message.shared_at.is_some() { under_way } else { usize::MAX };
    let bytes = message.len().min(charged_bytes_max) + message.items() * ITEM_BYTES;
    let charge = etcd.charge_response(&message, bytes)?;

    let is_long = message.len() > under_way;
    let is_read = message.kind == Kind::Read;
    let response =
        Arc::new(Mutex::new(Some(Unsent { message, charge, last_read: Instant::now() })));
    if is_long {
        locked(&etcd.long_responses.0).push(Arc::downgrade(&response));
    }

    Ok(stream::unfold(Some((etcd, response)), move |state| async move {
        let (etcd, response) = state?;
        if is_read || is_long {
            etcd.throttle(chunk_bytes).await;
        }
        let (chunk, is_last) = take_chunk(&response);
        let chunk = chunk.ok_or_else(|| io::ErrorKind::TimedOut.into());
        Some((chunk, (!is_last).then_some((etcd, response))))
    }))
}

#[cfg(test)]
mod tests {
    use raftwright::budget::Budget;

    use super::*;

    /// Returns the bytes that a response at revision 5 is charged after a check, unless it has expired.
    fn charged(bytes: usize, silence: Duration, oldest: u64) -> Option<usize> {
        let budget = Budget::new(1000, 1024);
        let all = LongResponses::default();
        let mut message = Message::from(vec![0; bytes]);
        message.shared_at = Some(5);
        let charge = budget.account().empty_charge();
        let last_read = Instant::now() - silence;
        let response = Arc::new(Mutex::new(Some(Unsent { message, charge, last_read })));
        locked(&all.0).push(Arc::downgrade(&response));
        all.expire(oldest);
        let bytes = budget.bytes();
        take_chunk(&response).0.map(|_| bytes)
    }

    #[test]
    fn a_response_is_charged_or_expires_when_the_history_has_lost_its_records() {
        assert_eq!(charged(600, Duration::ZERO, 5), Some(0));
        assert_eq!(charged(400, Duration::ZERO, 6), Some(400));
        assert_eq!(charged(600, Duration::ZERO, 6), None);
        assert_eq!(charged(1, STALL_MAX + Duration::from_secs(1), 5), None);
    }
}
