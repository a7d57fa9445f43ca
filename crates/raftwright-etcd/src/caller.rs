//! Memory and CPU limits of one connection.

use std::sync::Arc;

use raftwright::budget::Account;
use tokio::sync::{Mutex, Semaphore};
use tokio::task::yield_now;

/// Work after which a connection yields to the other tasks of its thread. One unit of work is the time to copy a
/// byte.
const TURN_BYTES: usize = 256 * 1024;

/// Maximum number of requests of one connection for renewals of leases that are in progress.
pub(crate) const RENEWALS_MAX: usize = 64;

/// Maximum number of reads of one connection that have a thread, or wait for one. All connections share 32 threads.
const DISK_READS_MAX: usize = 8;

/// The state of one connection.
#[derive(Debug)]
pub(crate) struct Caller {
    /// Memory of requests and responses.
    pub(crate) account: Arc<Account>,
    /// Memory of watchers. They are long-lived, and must not use up the budget that their events need.
    pub(crate) watcher_account: Arc<Account>,
    /// Memory of lease renewals, which must proceed even if `account` is exhausted.
    pub(crate) renewal_account: Arc<Account>,
    pub(crate) work: Meter,
    /// Renewals do not wait for the other work of their connection.
    pub(crate) renewal_work: Meter,
    pub(crate) renewals: Semaphore,
    pub(crate) disk_reads: Arc<Semaphore>,
}

/// Counts work, and lets the other tasks of the thread run when it adds up.
#[derive(Debug)]
pub(crate) struct Meter(Mutex<usize>);

impl Caller {
    pub(crate) fn new(account: Arc<Account>) -> Self {
        let meter = || Meter(Mutex::new(0));
        let renewals = Semaphore::new(RENEWALS_MAX);
        let watcher_account = account.budget().account();
        let renewal_account = account.budget().account();
        Self {
            account,
            watcher_account,
            renewal_account,
            work: meter(),
            renewal_work: meter(),
            renewals,
            disk_reads: Arc::new(Semaphore::new(DISK_READS_MAX)),
        }
    }
}

impl Meter {
    pub(crate) async fn throttle(&self, bytes: usize) {
        // The lock is held while yielding, so that the other calls of this connection wait, too.
        let mut spent = self.0.lock().await;
        *spent = spent.saturating_add(bytes);
        while *spent >= TURN_BYTES {
            *spent -= TURN_BYTES;
            yield_now().await;
        }
    }
}
