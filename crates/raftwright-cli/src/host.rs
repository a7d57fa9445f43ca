//! The machine and the process in which a command runs.

pub mod datadir;
pub(crate) mod environment;
pub mod machine;
pub(crate) mod select;
pub mod signals;
pub mod system;
