//! Limits the memory and the connections that clients can use, across all listeners of a node.
//!
//! A listener obtains a [`ConnectionPermit`] for each connection that it accepts. The connection is
//! *unauthenticated* until its client has proved its identity. When the file descriptors run out, a
//! new connection displaces an old unauthenticated one.
//!
//! Each connection also has an [`Account`]. Any memory that the server holds on behalf of the
//! connection is a [`Charge`] to that account, and to one counter for the whole server. While memory
//! is short, large calls [wait](Account::admit) before they start, and the connections that hold the
//! most without progress are [closed](ConnectionPermit::evicted).

mod limits;
mod memory;
mod permits;
mod pressure;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use tokio::time::Instant;

pub use limits::{KEPT_FOR_MEMBERS, available_memory, raise_open_files_limit};
pub(crate) use limits::{descriptor_usage, memory_usage};
pub use memory::{Account, Charge, OverBudget, SMALL_CALL_BYTES};
pub use permits::{ConnectionLimit, ConnectionPermit};

/// The limits on memory and connections that all clients of a node share.
#[derive(derive_more::Debug)]
#[debug("Budget {{ bytes_max: {bytes_max}, files: {files}, .. }}")]
pub struct Budget {
    bytes_max: usize,
    /// The sum of all charges.
    usage: memory::Usage,
    /// The part of that sum that unauthenticated connections hold.
    anonymous_bytes: AtomicUsize,
    /// The queue of the calls that wait for memory. The first one holds the lock.
    turn: tokio::sync::Mutex<()>,
    /// Locked before `connections`.
    pressure: Mutex<pressure::Pressure>,
    created: Instant,
    /// The process's limit on open file descriptors.
    files: usize,
    /// Held by the listener whose new connection is admitted next, so that listeners take turns.
    admission: tokio::sync::Mutex<()>,
    /// Notified when a connection has closed.
    has_more_room: Notify,
    connections: Mutex<permits::Connections>,
}

impl Budget {
    /// Creates a budget from this process's resource limits.
    ///
    /// `bytes_max` is the memory for clients in bytes. It defaults to half of the memory that is
    /// available to the process beyond 128 MiB, and to at least 32 MiB.
    #[must_use]
    pub fn of_process(bytes_max: Option<usize>) -> Arc<Self> {
        Self::new(bytes_max.unwrap_or_else(limits::client_memory), limits::open_files())
    }

    /// Creates a budget with `bytes_max` bytes of client memory, for a process that may have
    /// `files` open files.
    #[must_use]
    pub fn new(bytes_max: usize, files: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            usage: memory::Usage::default(),
            anonymous_bytes: AtomicUsize::new(0),
            turn: tokio::sync::Mutex::default(),
            pressure: Mutex::default(),
            created: Instant::now(),
            files,
            admission: tokio::sync::Mutex::default(),
            has_more_room: Notify::new(),
            connections: Mutex::default(),
        })
    }

    /// Returns the number of bytes that clients are currently using.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.usage.bytes.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of bytes that clients may use.
    #[must_use]
    pub const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Returns the milliseconds since this budget was created.
    fn now_ms(&self) -> u64 {
        self.created.elapsed().as_millis() as u64
    }
}
