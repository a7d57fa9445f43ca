//! Access to the local machine and the current process: the data directory, environment variables,
//! threads and signals.

pub mod datadir;
pub(crate) mod environment;
pub mod machine;
pub(crate) mod select;
pub mod signals;
pub mod system;
