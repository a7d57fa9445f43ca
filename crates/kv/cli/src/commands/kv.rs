//! The key-value commands: `raft put`, `get`, `del` and `watch`.

mod answer;
mod change;
mod get;
mod records;
mod watch;

pub(super) use change::{DelArgs, PutArgs};
pub(super) use get::GetArgs;
pub(super) use watch::WatchArgs;
