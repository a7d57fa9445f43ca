//! Charges the work and the memory of a call to its connection.

use std::time::Duration;

use raftwright::budget::Charge;
use tokio::time::sleep;

use crate::message::{Kind, Message};
use crate::services::Etcd;
use crate::status::{Code, Status};

/// Work below this amount is not metered.
const METERED_BYTES_MIN: usize = 32 * 1024;

/// Work and memory for a key or a lease in a list.
pub(crate) const LISTED_BYTES: usize = 128;

/// Memory that a response takes until it is written, besides its bytes.
const RESPONSE_BYTES: usize = 1024;

/// Size up to which the response to a write is sent even if the connection is over its memory budget.
const GUARANTEED_BYTES_MAX: usize = 4096;

/// Interval at which a connection that is over its share looks for room again. A signal at each release would wake
/// all such connections for each call of the others.
const ROOM_INTERVAL: Duration = Duration::from_millis(50);

impl Etcd {
    /// Waits until this connection may do work that takes as long as a copy of these bytes. Other calls of the thread
    /// run meanwhile, so long work must be done in slices.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if bytes >= METERED_BYTES_MIN {
            Box::pin(self.caller.work.throttle(bytes)).await;
        }
    }

    /// Charges memory to this connection.
    pub(crate) fn charge(&self, bytes: usize) -> Result<Charge, Status> {
        Ok(self.caller.account.charge(bytes)?)
    }

    /// Throttles the connection for building a list of keys or leases, and charges the memory of that list.
    pub(crate) async fn begin_list(&self, items: usize) -> Result<Charge, Status> {
        self.throttle(items * LISTED_BYTES).await;
        self.charge(items * LISTED_BYTES)
    }

    /// Charges the memory for a response. A small one to a write is never refused; the connection's next calls are.
    pub(crate) fn charge_response(
        &self,
        message: &Message,
        bytes: usize,
    ) -> Result<Charge, Status> {
        let mut charge = self.caller.account.empty_charge();
        let total = RESPONSE_BYTES + bytes;
        match message.kind {
            Kind::Read => charge.resize(total)?,
            Kind::Write if message.len() > GUARANTEED_BYTES_MAX => charge.resize(total).map_err(|error| {
                let text = format!("applied, but the response is dropped: {error}; do not send the request again");
                Status::refusal(Code::Internal, text)
            })?,
            Kind::Write | Kind::Stream => charge.set(total),
        }
        Ok(charge)
    }

    /// Waits until this connection may hold some more bytes.
    pub(crate) async fn wait_for_room(&self, bytes: usize) {
        while self.caller.account.charge(bytes).is_err() {
            sleep(ROOM_INTERVAL).await;
        }
    }
}
