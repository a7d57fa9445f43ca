//! The event loop that runs the server, and the threads that drive it.

mod calls;
pub(crate) mod context;
pub(crate) mod faults;
pub(crate) mod incoming;
pub(crate) mod node_threads;
pub(crate) mod observe;
mod probes;
pub(crate) mod reactor;
pub(crate) mod runs;
pub(crate) mod scans;
pub(crate) mod stopping;
