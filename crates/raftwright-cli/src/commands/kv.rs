//! The key-value commands: `raft put`, `get`, `del`, `txn` and `watch`.

mod answer;
mod change;
mod get;
mod records;
mod script;
mod watch;

pub(super) use change::{DelArgs, PutArgs, TxnArgs};
pub(super) use get::GetArgs;
pub(super) use watch::WatchArgs;
