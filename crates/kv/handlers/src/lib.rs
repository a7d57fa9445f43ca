//! The handlers of etcd's KV, Lease and Watch services. They take decoded requests and return
//! responses, and know nothing of HTTP, TLS or passwords.
//!
//! A handler reaches its cluster member only through a [`Backend`]. The server implements that trait
//! with a `Node`, and the simulator with a simulated member, so both run the same handlers.
//!
//! - [`kv`] turns a write into a command of the store, and serves a read from a view.
//! - [`read`] has that view, and sends a large result in chunks without holding it in memory.
//! - [`lease`] grants, renews and revokes leases.
//! - [`watch`] delivers the changes of the store to watchers.
//!
//! **Invariant:** with a paused tokio clock, the handlers are deterministic. They spawn no task, every
//! `select!` is biased, and the order of a hash map never affects a response. Only the ID of a lease is
//! random, if the client leaves it open.

mod backend;
mod caller;
pub mod client_name;
pub mod kv;
pub mod lease;
pub mod read;
pub mod status;
pub mod watch;

/// Messages of etcd's API, generated from `proto/` by `make protobuf`.
#[allow(missing_docs, clippy::all, reason = "generated code")]
pub mod messages {
    include!("../proto/etcd.rs");

    /// The encoded `FileDescriptorSet` of these messages.
    pub const DESCRIPTORS: &[u8] = include_bytes!("../proto/descriptors.bin");
}

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use backend::{Backend, Observation, REQUEST_TIMEOUT, Shared, decode_answer, write};
pub use caller::{Caller, LISTED_BYTES};
pub use read::lazy_message::{BodyChunk, LazyMessage};
pub use status::{Code, Status};

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
