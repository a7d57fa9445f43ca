//! The event loop that runs the server, and the threads that drive it.

mod calls;
pub(crate) mod context;
pub(crate) mod faults;
pub(crate) mod listen;
pub(crate) mod node_threads;
mod probes;
pub(crate) mod reactor;
pub(crate) mod runs;
pub(crate) mod scans;
mod sockets;
pub(crate) mod stopping;
