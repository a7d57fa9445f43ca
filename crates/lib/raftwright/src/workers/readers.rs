//! A thread pool for reads that may block: the closures passed to `Node::read`, and slow queries.

use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::runtime::Builder;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::log_context::WeakLogContext;
use crate::threads::DetachedRuntime;

/// Maximum number of threads. This exceeds the core count of most machines, because reads may be
/// waiting for the disk.
const READERS_MAX: u32 = 32;

/// A pool of threads that are started on demand and exit after 10 s of inactivity.
#[derive(Debug)]
pub(crate) struct Readers {
    /// A tokio runtime, of which only the blocking thread pool is used.
    pool: DetachedRuntime,
    /// Reads wait for a permit rather than in the pool's queue, so that dropping a waiting read
    /// cancels it.
    permits: Arc<Semaphore>,
    /// Entered for each read, because an idle thread can outlive the node.
    log_context: WeakLogContext,
}

impl Readers {
    pub(crate) fn new(log_context: WeakLogContext) -> Self {
        let threads = READERS_MAX as usize;
        let mut pool = Builder::new_current_thread();
        let pool =
            DetachedRuntime::build(pool.max_blocking_threads(threads).thread_name("raft-read"));
        let pool = pool.expect("a runtime without I/O and timers needs no OS resources");
        Self { pool, permits: Arc::new(Semaphore::new(threads)), log_context }
    }

    /// Runs `read` on the pool and returns its result, or `None` if the pool has shut down. If
    /// `read` panics, the panic is propagated to the caller.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let running = self.start(move || {
            let _permit = permit;
            read()
        });
        match running.await {
            Ok(result) => Some(result),
            Err(error) => resume_unwind(error.try_into_panic().ok()?),
        }
    }

    /// Starts `read` on the pool without waiting for it. This bypasses the permits, so the caller
    /// must limit the number of such reads.
    pub(crate) fn spawn(&self, read: impl FnOnce() + Send + 'static) {
        self.start(read);
    }

    fn start<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        let log_context = self.log_context.clone();
        self.pool.get().spawn_blocking(move || {
            let _entered = log_context.enter();
            read()
        })
    }

    /// Waits until all reads that [`Self::run`] has started are finished.
    #[cfg(feature = "testing")]
    pub(crate) async fn finish(&self) {
        let _all_permits = self.permits.acquire_many(READERS_MAX).await;
    }
}
