//! Limits the memory and the connections that clients can use, across all listeners of a node.
//!
//! A listener obtains a [`ConnectionPermit`] for each connection that it accepts. The connection is
//! *unauthenticated* until its client has proved its identity. Unauthenticated connections share a
//! limited pool of permits. When the pool is empty, a new connection displaces an old one.
//!
//! Each connection also has an [`Account`]. Any memory that the server holds on behalf of the
//! connection is a [`Charge`] to that account.

mod limits;
mod memory;
mod permits;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

pub use limits::{KEPT_FOR_MEMBERS, available_memory, raise_open_files_limit};
pub(crate) use limits::{descriptor_usage, memory_usage};
pub use memory::{Account, Charge, OverBudget};
pub use permits::{ConnectionLimit, ConnectionPermit};

/// The limits on memory and connections that all clients of a node share.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    /// Bytes in use: the sum of all charges, plus the fixed overhead of each connection.
    bytes: AtomicUsize,
    /// The process's limit on open file descriptors.
    files: usize,
    /// Size of the pool of permits for unauthenticated connections.
    unauthenticated_max: usize,
    /// Held by the listener whose new connection is admitted next, so that listeners take turns.
    admission: tokio::sync::Mutex<()>,
    /// Notified when a connection has closed or authenticated.
    has_more_room: Notify,
    connections: Mutex<permits::Connections>,
}

impl Budget {
    /// Creates a budget from this process's resource limits.
    ///
    /// `bytes_max` is the memory for clients in bytes. It defaults to one eighth of the memory
    /// available to the process, clamped to between 32 MiB and 1 GiB.
    #[must_use]
    pub fn of_process(bytes_max: Option<usize>) -> Arc<Self> {
        Self::new(bytes_max.unwrap_or_else(limits::client_memory), limits::open_files())
    }

    /// Creates a budget with `bytes_max` bytes of client memory, for a process that may have
    /// `files` open files.
    #[must_use]
    pub fn new(bytes_max: usize, files: usize) -> Arc<Self> {
        let unauthenticated_max = permits::unauthenticated_max(bytes_max, files);
        Arc::new(Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            files,
            unauthenticated_max,
            admission: tokio::sync::Mutex::default(),
            has_more_room: Notify::new(),
            connections: Mutex::default(),
        })
    }

    /// Returns the number of bytes that clients are currently using.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the maximum number of bytes that clients may use.
    #[must_use]
    pub const fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
