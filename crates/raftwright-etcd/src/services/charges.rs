//! Accounts for the CPU time and memory that a call uses, so that one connection cannot starve the
//! others.
//!
//! CPU time is estimated in work units. One unit is roughly the time that it takes to copy one
//! byte. A handler reports its work with [`Etcd::throttle`], which makes a busy connection yield to
//! the other connections on its thread.
//!
//! Memory is reserved with [`Etcd::charge`], which fails if the connection would exceed its share
//! of `--client-memory`. Dropping the returned [`Charge`] releases the reservation.

use std::time::Duration;

use raftwright::budget::Charge;
use tokio::time::sleep;

use crate::message::{Kind, Message};
use crate::services::Etcd;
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

    /// Accounts for building a list of `items` keys or leases: throttles the connection, and then
    /// reserves memory for the list.
    pub(crate) async fn begin_list(&self, items: usize) -> Result<Charge, Status> {
        self.throttle(items * LISTED_BYTES).await;
        self.charge(items * LISTED_BYTES)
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
                if let Err(error) = charge.resize(total) {
                    let text = format!(
                        "applied, but the response is dropped: {error}; do not send the request \
                         again"
                    );
                    return Err(Status::refusal(Code::Internal, text));
                }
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
