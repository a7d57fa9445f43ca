//! Accounts for the CPU time and memory that a call uses, so that one connection cannot starve the
//! others.
//!
//! CPU time is estimated in work units. One unit is roughly the time that it takes to copy one
//! byte. A handler reports its work with [`Etcd::throttle`], which makes a busy connection yield to
//! the other connections on its thread.
//!
//! Memory is reserved with [`Etcd::charge`], which fails if the connection would exceed its share
//! of `--client-memory`. Dropping the returned [`Charge`] releases the reservation. Large reads use
//! [`Etcd::reserve`] instead, which waits until the reads ahead of them have finished. Large requests
//! wait in [`Etcd::reserve_request`].

use std::sync::Arc;
use std::time::Duration;

use raftwright::budget::{Charge, OverBudget};
use raftwright::frontend::Frontend;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep};

use crate::caller::large_request_kib;
use crate::message::{Kind, Message};
use crate::services::long_responses::STALL_MAX;
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// Work below this many units is too small to be worth throttling.
const METERED_BYTES_MIN: usize = 32 * 1024;

/// Estimated work units, and bytes of memory, for each key or lease in a list response.
pub(crate) const LISTED_BYTES: usize = 128;

/// Fixed memory overhead of a response until it has been written to the socket, in bytes.
const RESPONSE_BYTES: usize = 1024;

/// A response to a write is always sent if it has at most this many bytes, even if the connection
/// is over its memory budget.
const GUARANTEED_BYTES_MAX: usize = 4096;

/// How often a connection that is over its memory budget checks whether memory has become
/// available. Polling is cheaper than a notification, which would wake all waiting connections
/// whenever any call releases memory.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);

/// Memory that only makes a read faster is used while clients hold less than this part of the
/// budget. The rest remains for the buffers that let reads finish and release their memory.
const SPARE_SHARE: usize = 4;

/// The part of the budget that one read may use to be faster, and also the part that large reads
/// leave to a connection's small calls.
const SMALL_SHARE: usize = 16;

/// The memory and the permits of a request that has waited for its turn.
pub(crate) struct Reservation {
    pub(crate) charge: Charge,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Etcd {
    /// Waits until this connection may do `bytes` units of work.
    ///
    /// The thread's other calls run during this wait. Split long work into slices, and call this
    /// method for each slice.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if bytes >= METERED_BYTES_MIN {
            Box::pin(self.caller.work.throttle(bytes)).await;
        }
    }

    /// Reserves `bytes` of this connection's memory budget until the returned charge is dropped.
    pub(crate) fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        Ok(self.caller.account.charge(bytes)?)
    }

    /// Returns how many bytes a read may use beyond what it needs, in order to be faster.
    pub(crate) fn spare_bytes(&self) -> usize {
        let budget = self.node.budget();
        let spare = (budget.bytes_max() / SPARE_SHARE).saturating_sub(budget.bytes());
        spare.min(budget.bytes_max() / SMALL_SHARE)
    }

    /// Like [`Self::charge`], but also fails if little would remain for the connection's other
    /// calls. A charge so large that it could never succeed in this way need not leave anything.
    pub(crate) fn try_reserve(&self, bytes: usize) -> Result<Charge, OverBudget> {
        let bytes_max = self.node.budget().bytes_max();
        let remaining = if bytes < bytes_max / 3 { bytes_max / SMALL_SHARE } else { 0 };
        let mut charge = self.caller.account.charge(bytes + remaining)?;
        charge.set(bytes);
        Ok(charge)
    }

    /// Reserves `bytes` for a large read. If they are not available, this waits for up to
    /// [`STALL_MAX`], as long as other large reads make progress.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Charge, OverBudget> {
        if bytes <= GUARANTEED_BYTES_MAX {
            return self.caller.account.charge(bytes);
        }
        let can_fit = bytes < self.node.budget().bytes_max() / 2;
        let began = Instant::now();
        let mut progress = (self.long_responses.progress(), began);
        loop {
            let result = self.try_reserve(bytes);
            if self.long_responses.progress() != progress.0 {
                progress = (self.long_responses.progress(), Instant::now());
            }
            let gives_up = progress.1.elapsed() > REQUEST_TIMEOUT || began.elapsed() > STALL_MAX;
            if result.is_ok() || !can_fit || gives_up {
                return result;
            }
            sleep(ROOM_INTERVAL).await;
        }
    }

    /// Waits until the connection may receive a request that takes `bytes` of memory.
    ///
    /// Large requests have their own part of the budget, which they get in FIFO order. They therefore
    /// make progress whatever else uses the budget, and cannot keep out small requests by stalling.
    pub(crate) async fn reserve_request(&self, bytes: usize) -> Reservation {
        let acquire = async |permits: &Arc<Semaphore>, kib_max: u32| {
            let kib = bytes.div_ceil(1024).min(kib_max as usize) as u32;
            Arc::clone(permits).acquire_many_owned(kib).await.expect("it is never closed")
        };
        let kib_max = large_request_kib(self.node.budget());
        // Each connection has one place in the server's queue, so that connections take turns.
        let _guard = self.caller.next_large_request.lock().await;
        let own = acquire(&self.caller.large_requests, kib_max / 2).await;
        let shared = acquire(&self.large_requests, kib_max).await;
        // Use a separate account, or the request would use up the share that its own pieces need.
        let account = self.node.budget().account();
        while bytes > 1024 * kib_max as usize && account.charge(bytes).is_err() {
            sleep(ROOM_INTERVAL).await;
        }
        let mut charge = account.empty_charge();
        charge.set(bytes);
        Reservation { charge, _permits: [own, shared] }
    }

    /// Accounts for building a list of `items` keys or leases: throttles the connection, and then
    /// reserves memory for the list.
    pub(crate) async fn begin_list(&self, items: usize) -> Result<Charge, Status> {
        self.throttle(items * LISTED_BYTES).await;
        self.charge(items * LISTED_BYTES)
    }

    /// Returns `true` if the response to a write may keep `bytes` of records, and need not be
    /// dropped for that.
    pub(crate) fn has_room_for_result(&self, bytes: usize) -> bool {
        // The other half is for the rest of the response.
        bytes <= GUARANTEED_BYTES_MAX / 2 || self.try_reserve(bytes).is_ok()
    }

    /// Reserves memory for a response whose records have yet to be read. Such a response holds
    /// little memory so far, so it can wait like [`Self::reserve`].
    pub(crate) async fn reserve_response(
        &self,
        kind: Kind,
        bytes: usize,
    ) -> Result<Charge, Status> {
        Box::pin(self.reserve(bytes)).await.map_err(|error| no_room_for(kind, error))
    }

    /// Reserves memory for a response.
    ///
    /// If the connection is over its budget, this fails for the response to a read and for a large
    /// response to a write. A small response to a write, or a response on a stream, is charged
    /// regardless, and the connection's next calls are rejected instead.
    pub(crate) fn charge_response(
        &self,
        message: &Message,
        bytes: usize,
    ) -> Result<Charge, Status> {
        let mut charge = self.caller.account.empty_charge();
        let total = RESPONSE_BYTES + bytes;
        match message.kind {
            Kind::Read => charge.resize(total)?,
            Kind::Write if message.len() > GUARANTEED_BYTES_MAX => {
                charge.resize(total).map_err(|error| no_room_for(Kind::Write, error))?;
            }
            Kind::Write | Kind::Stream => charge.set(total),
        }
        Ok(charge)
    }

    /// Waits until this connection's memory budget has room for `bytes` more. Does not reserve the
    /// memory.
    pub(crate) async fn wait_for_room(&self, bytes: usize) {
        while self.caller.account.charge(bytes).is_err() {
            sleep(ROOM_INTERVAL).await;
        }
    }
}

/// Returns the error for a response that does not fit into the connection's memory budget.
fn no_room_for(kind: Kind, error: OverBudget) -> Status {
    if kind != Kind::Write {
        return error.into();
    }
    let text =
        format!("applied, but the response is dropped: {error}; do not send the request again");
    Status::refusal(Code::Internal, text)
}
