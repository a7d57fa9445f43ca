//! The threads that run the closures of `Node::read`, and slow queries.

use std::panic::resume_unwind;
use std::sync::Arc;

use tokio::runtime::Builder;
use tokio::sync::Semaphore;

use crate::threads::DetachedRuntime;

/// Maximum number of threads. It is above that of most processors, because reads may wait for a disk.
const READERS_MAX: u32 = 32;

/// Threads that start on demand, and end after ten idle seconds.
#[derive(Debug)]
pub(crate) struct Readers {
    /// Only its pool of blocking threads is used.
    pool: DetachedRuntime,
    /// Reads wait for a permit instead of in the queue of the pool, so that dropping a waiting read
    /// cancels it.
    permits: Arc<Semaphore>,
}

impl Default for Readers {
    fn default() -> Self {
        let threads = READERS_MAX as usize;
        let mut pool = Builder::new_current_thread();
        // Without sockets and timers, a runtime needs nothing that the system could refuse.
        let pool = pool.max_blocking_threads(threads).thread_name("raft-read").build().ok();
        Self { pool: DetachedRuntime(pool), permits: Arc::new(Semaphore::new(threads)) }
    }
}

impl Readers {
    /// Runs `read` on one of the threads, and passes its panic on. Returns `None` if the threads have ended.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let running = self.pool.0.as_ref()?.spawn_blocking(move || {
            let _permit = permit;
            read()
        });
        match running.await {
            Ok(result) => Some(result),
            Err(error) => resume_unwind(error.try_into_panic().ok()?),
        }
    }

    /// Starts `read` on one of the threads, and does not wait for it. The caller must limit the number of such reads.
    pub(crate) fn spawn(&self, read: impl FnOnce() + Send + 'static) {
        if let Some(pool) = &self.pool.0 {
            pool.spawn_blocking(read);
        }
    }

    /// Waits until the reads that have begun are done.
    #[cfg(feature = "testing")]
    pub(crate) async fn finish(&self) {
        drop(self.permits.acquire_many(READERS_MAX).await);
    }
}
