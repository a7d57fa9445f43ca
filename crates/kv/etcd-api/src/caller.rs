//! Per-connection limits on memory and CPU time, which keep one client from starving the others.

use std::net::IpAddr;
use std::sync::Arc;

use raftwright::internal::budget::Account;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::yield_now;

/// How much work a connection may do before it yields to the other tasks on its thread. One unit of
/// work is the time that it takes to copy one byte.
const WORK_PER_YIELD: usize = 256 * 1024;

/// Maximum number of disk reads of one connection that may be running on a reader thread or waiting
/// for one. All connections share the same 32 reader threads.
pub(crate) const DISK_READS_MAX: usize = 8;

/// The memory account, work meter and limit on disk reads of one connection.
#[derive(Debug)]
pub(crate) struct Caller {
    /// The IP address of the client.
    pub(crate) address: IpAddr,
    pub(crate) account: Arc<Account>,
    /// The work since the connection last yielded.
    work: Mutex<usize>,
    pub(crate) disk_reads: Arc<Semaphore>,
}

impl Caller {
    pub(crate) fn new(account: Arc<Account>, address: IpAddr) -> Self {
        let disk_reads = Arc::new(Semaphore::new(DISK_READS_MAX));
        Self { address, account, work: Mutex::default(), disk_reads }
    }

    /// Adds work equivalent to copying `bytes` bytes, and yields if the connection has used up its
    /// time slice.
    pub(crate) async fn throttle(&self, bytes: usize) {
        // Hold the lock while yielding, so that the other calls on this connection also wait.
        let mut spent = self.work.lock().await;
        *spent = spent.saturating_add(bytes);
        while *spent >= WORK_PER_YIELD {
            *spent -= WORK_PER_YIELD;
            yield_now().await;
        }
    }
}
