//! Threading helpers that nodes and clients share.
//!
//! These are the threads of a node. The last three belong to the etcd-compatible server.
//!
//! | thread | work |
//! |---|---|
//! | `raft`, `raft-2` | the reactor and the state machine |
//! | `raft-wal` | writes and syncs the log |
//! | `raft-helper` | preallocates WAL segments, and reads old entries for lagging peers |
//! | `raft-snapshot` | flushes memtables, writes and transfers snapshots, and finds and repairs corrupt files |
//! | `raft-merge`, `raft-trash` | LSM compaction and value-log GC; gradual deletion of files |
//! | `raft-host` | checks that the log's files are still in place, reads the log back, and measures memory and file descriptors |
//! | `raft-hash` | hashes the state for comparison between members |
//! | `raft-backup` | uploads the continuous backup |
//! | `raft-bootstrap` | examines the backup target before a cluster is created |
//! | `raft-accept`, `raft-dial` | TLS handshakes of the native protocol |
//! | `raft-read` (up to 32) | `Node::read` closures, and reads that need the disk |
//! | `raft-output`, `notices` | print the state machine's output and the server's log messages |
//! | `http` | accepts HTTP connections, and serves `--health` |
//! | `http-clients` (`--http-threads`) | etcd requests; each has helper threads for password hashing, large sorts and similar work |
//! | `supervisor`, `top` | quota tracking and readiness notification; reports for `raft top` |

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Runtime};

use crate::log_context::LogContext;

/// Locks a mutex, ignoring poisoning. This is safe because no code in this crate leaves a guarded
/// value half updated when it panics.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Joins a thread when dropped.
///
/// Struct fields are dropped in declaration order. Declare this field after the field whose drop
/// tells the thread to exit, such as a channel sender.
#[derive(Debug)]
pub(crate) struct JoinOnDrop(pub(crate) Option<JoinHandle<()>>);

impl Drop for JoinOnDrop {
    fn drop(&mut self) {
        if let Some(thread) = self.0.take() {
            // If the thread panicked, it has already printed the panic message.
            let _ended = thread.join();
        }
    }
}

/// A tokio runtime whose drop does not wait for blocking tasks such as DNS lookups. Unlike a plain
/// `Runtime`, it can be dropped in async code.
#[derive(Debug)]
pub(crate) struct DetachedRuntime {
    runtime: Option<Runtime>,
    log_context: Option<Arc<LogContext>>,
}

impl DetachedRuntime {
    /// Creates a single-threaded runtime with I/O and timers enabled.
    pub(crate) fn new() -> io::Result<Self> {
        Self::build(Builder::new_current_thread().enable_io().enable_time())
    }

    /// Like [`Self::new`], but the threads for blocking work log as the current thread does.
    pub(crate) fn with_log_context() -> io::Result<Self> {
        let context = Arc::new(LogContext::current());
        let mut builder = Builder::new_current_thread();
        context.downgrade().extend_to(&mut builder);
        let mut runtime = Self::build(builder.enable_io().enable_time())?;
        runtime.log_context = Some(context);
        Ok(runtime)
    }

    pub(crate) fn build(builder: &mut Builder) -> io::Result<Self> {
        Ok(Self { runtime: Some(builder.build()?), log_context: None })
    }

    pub(crate) const fn get(&self) -> &Runtime {
        self.runtime.as_ref().expect("the runtime is present until drop")
    }
}

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
