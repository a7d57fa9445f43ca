//! Per-connection limits on memory and CPU time, which keep one client from starving the others.
//!
//! CPU time is estimated in work units. One unit is roughly the time that it takes to copy one
//! byte. A handler reports its work with [`Caller::throttle`], which makes a busy connection yield to
//! the other connections on its thread.
//!
//! A handler that needs much memory first finds out how much, and waits in [`Caller::admit`]. From then
//! on, its memory is only counted. See [`raftwright::internal::budget`].

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use raftwright::internal::budget::{Account, Budget, Charge};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::yield_now;

use crate::read::lazy_message::LazyMessage;

/// Bytes of memory per record or event for the references that a response holds, allowing for the
/// spare capacity of a `Vec`.
pub(crate) const ITEM_BYTES: usize = 32;

/// How much work a connection may do before it yields to the other tasks on its thread. One unit of
/// work is the time that it takes to copy one byte.
const WORK_PER_YIELD: usize = 256 * 1024;

/// Maximum number of disk reads of one connection that may be running on a reader thread or waiting
/// for one. All connections share the same 32 reader threads.
pub(crate) const DISK_READS_MAX: usize = 8;

/// Work below this many units is too small to be worth throttling.
const METERED_BYTES_MIN: usize = 32 * 1024;

/// Estimated work units, and bytes of memory, for each key or lease in a list response.
pub const LISTED_BYTES: usize = 128;

/// Fixed memory overhead of a response until it has been written to the socket, in bytes.
const RESPONSE_BYTES: usize = 1024;

/// A value of at least this many bytes is counted once, however many responses refer to it. For a
/// smaller value, finding that out would take too long.
pub(crate) const SHARED_VALUE_BYTES: usize = 4096;

/// The memory account, work meter and limit on disk reads of one connection.
#[derive(Debug)]
pub struct Caller {
    /// The IP address of the client.
    pub address: IpAddr,
    /// Counts the memory that the connection holds.
    pub account: Arc<Account>,
    /// The work since the connection last yielded.
    work: AtomicUsize,
    /// Held while a throttled call yields, so that the other calls of the connection also wait.
    turn: Mutex<()>,
    pub(crate) disk_reads: Arc<Semaphore>,
}

impl Caller {
    /// Creates the limits of a new connection from `address`.
    pub fn new(account: Arc<Account>, address: IpAddr) -> Self {
        let disk_reads = Arc::new(Semaphore::new(DISK_READS_MAX));
        Self { address, account, work: 0.into(), turn: Mutex::default(), disk_reads }
    }

    /// Adds work equivalent to copying `bytes` bytes, and yields if the connection has used up its
    /// time slice.
    ///
    /// Unlike [`Self::throttle`], this never holds up another call. Use it for the requests of a stream,
    /// which are not polled while the stream's responses are sent.
    pub async fn add_work(&self, bytes: usize) {
        self.work.fetch_add(bytes, Relaxed);
        let take_slice = |work: usize| work.checked_sub(WORK_PER_YIELD);
        while self.work.try_update(Relaxed, Relaxed, take_slice).is_ok() {
            yield_now().await;
        }
    }

    /// Waits until this connection may do `bytes` units of work.
    ///
    /// The thread's other calls run during this wait. Split long work into slices, and call this
    /// method for each slice.
    ///
    /// The future holds a place in the connection's queue, so poll it until it completes, or drop it.
    pub async fn throttle(&self, bytes: usize) {
        if bytes >= METERED_BYTES_MIN {
            let in_turn = async {
                let _turn = self.turn.lock().await;
                self.add_work(bytes).await;
            };
            Box::pin(in_turn).await;
        }
    }

    /// Returns the budget of all connections.
    pub fn budget(&self) -> &Budget {
        self.account.budget()
    }

    /// Counts `bytes` as this connection's memory until the returned charge is dropped.
    pub fn charge(&self, bytes: usize) -> Charge {
        self.account.charge(bytes)
    }

    /// Waits until the call may use `bytes`. Drop the charge before calling this again.
    pub async fn admit(&self, bytes: usize) -> Charge {
        self.account.admit(bytes).await
    }

    /// Returns how many bytes one read may use beyond what it needs, in order to be faster.
    pub(crate) fn spare_bytes(&self) -> usize {
        (self.budget().spare_bytes() / 4).min(64 << 20)
    }

    /// Charges the part of a response that is in memory.
    pub fn charge_response(&self, message: &LazyMessage) -> Charge {
        let mut charge = self.account.charge_buffer(0);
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
