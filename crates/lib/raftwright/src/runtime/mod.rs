//! The runtime of a node: the event loop that runs the deterministic server, and the threads that
//! drive the loop.
//!
//! Start with `runs`, which loads the data directory and starts the server, and `reactor`, the
//! event loop itself.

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
