//! The replicated map: `raft put`, `get`, `del`, `cas`, `txn` and `watch`.

mod answer;
mod change;
mod get;
mod records;
mod script;
mod watch;

pub(super) use change::{CasArgs, DelArgs, PutArgs, TxnArgs};
pub(super) use get::GetArgs;
pub(super) use watch::WatchArgs;
