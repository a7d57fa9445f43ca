//! The key-value commands: `raft put`, `get`, `del`, `watch`, `history` and `revert`.

mod answer;
mod change;
mod get;
mod history;
mod past;
mod records;
mod revert;
mod source;
mod watch;

pub(super) use change::{DelArgs, PutArgs};
pub(super) use get::GetArgs;
pub(super) use history::HistoryArgs;
pub(super) use revert::RevertArgs;
pub(super) use watch::WatchArgs;
