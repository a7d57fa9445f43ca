//! The budget for clients: the memory and the connections that they may take, over all listeners of a node.
//!
//! A listener gets a [`ConnectionPermit`] for each connection. The connection is *unauthenticated* until it has
//! proved who its client is. Such connections share a few permits, and a new one displaces an old one. Whatever a
//! connection makes the server hold is a [`Charge`] to its [`Account`].

mod limits;
mod memory;
mod permits;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;

pub use limits::{KEPT_FOR_MEMBERS, available_memory, raise_open_files_limit, state_files_max};
pub use memory::{Account, Charge, OverBudget};
pub use permits::{ConnectionLimit, ConnectionPermit};

/// Memory and connections for all clients of a node.
#[derive(Debug)]
pub struct Budget {
    bytes_max: usize,
    /// Sum of all charges.
    bytes: AtomicUsize,
    /// Number of file descriptors that the process may have open.
    files: usize,
    unauthenticated_max: usize,
    /// Free permits for unauthenticated connections.
    unauthenticated_permits: Arc<Semaphore>,
    connections: Mutex<permits::Connections>,
}

impl Budget {
    /// Creates a budget from the limits of this process: an eighth of its memory, between 32 MiB and 1 GiB, unless
    /// `bytes_max` is given.
    #[must_use]
    pub fn of_process(bytes_max: Option<usize>) -> Arc<Self> {
        Self::new(bytes_max.unwrap_or_else(limits::client_memory), limits::open_files())
    }

    /// Creates a budget of this many bytes, for a process that may open this many files.
    #[must_use]
    pub fn new(bytes_max: usize, files: usize) -> Arc<Self> {
        let unauthenticated_max = permits::unauthenticated_max(bytes_max, files);
        Arc::new(Self {
            bytes_max,
            bytes: AtomicUsize::new(0),
            files,
            unauthenticated_max,
            unauthenticated_permits: Arc::new(Semaphore::new(unauthenticated_max)),
            connections: Mutex::default(),
        })
    }

    /// Returns the bytes that clients hold now.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the bytes that clients may hold.
    #[must_use]
    pub const fn bytes_max(&self) -> usize {
        self.bytes_max
    }
}
