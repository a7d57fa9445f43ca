//! Accounts for the CPU time and memory that a call uses.
//!
//! CPU time is estimated in work units. One unit is roughly the time that it takes to copy one
//! byte. A handler reports its work with [`Etcd::throttle`], which makes a busy connection yield to
//! the other connections on its thread.
//!
//! A handler that needs much memory first finds out how much, and waits in [`Etcd::admit`]. From then
//! on, its memory is only counted. See [`raftwright::internal::budget`].

use raftwright::internal::budget::{Budget, Charge};

use crate::lazy_message::LazyMessage;
use crate::services::Etcd;
use crate::services::view::ITEM_BYTES;

/// Work below this many units is too small to be worth throttling.
const METERED_BYTES_MIN: usize = 32 * 1024;

/// Estimated work units, and bytes of memory, for each key or lease in a list response.
pub(crate) const LISTED_BYTES: usize = 128;

/// Fixed memory overhead of a response until it has been written to the socket, in bytes.
const RESPONSE_BYTES: usize = 1024;

/// A value of at least this many bytes is counted once, however many responses refer to it. For a
/// smaller value, finding that out would take too long.
pub(crate) const SHARED_VALUE_BYTES: usize = 4096;

impl Etcd {
    /// Waits until this connection may do `bytes` units of work.
    ///
    /// The thread's other calls run during this wait. Split long work into slices, and call this
    /// method for each slice.
    pub(crate) async fn throttle(&self, bytes: usize) {
        if bytes >= METERED_BYTES_MIN {
            Box::pin(self.caller.throttle(bytes)).await;
        }
    }

    pub(crate) fn budget(&self) -> &Budget {
        self.caller.account.budget()
    }

    /// Counts `bytes` as this connection's memory until the returned charge is dropped.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        self.caller.account.charge(bytes)
    }

    /// Waits until the call may use `bytes`. Drop the charge before calling this again.
    pub(crate) async fn admit(&self, bytes: usize) -> Charge {
        self.caller.account.admit(bytes).await
    }

    /// Returns how many bytes one read may use beyond what it needs, in order to be faster.
    pub(crate) fn spare_bytes(&self) -> usize {
        (self.budget().spare_bytes() / 4).min(64 << 20)
    }

    /// Charges the part of a response that is in memory.
    pub(crate) fn charge_response(&self, message: &LazyMessage) -> Charge {
        let mut charge = self.caller.account.charge_buffer(0);
        let mut bytes = memory_bytes(message);
        message.for_each_value(SHARED_VALUE_BYTES, |value| {
            charge.share(value);
            bytes -= value.len();
        });
        charge.set(bytes);
        charge
    }
}

/// Returns the memory in bytes of the part of `message` that has been read.
pub(crate) const fn memory_bytes(message: &LazyMessage) -> usize {
    RESPONSE_BYTES + message.len() - message.unread_len() + message.read_items() * ITEM_BYTES
}
