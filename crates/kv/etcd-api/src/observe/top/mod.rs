//! Collects the data for `raft top`, which shows which clients cause the load and which keys fill
//! the store.
//!
//! 1. Each serving thread sums its calls in tables of bounded size, with one set of tables per
//!    second (`recorder`).
//! 2. When an administrator requests a report, the `top` thread merges these tables and adds
//!    statistics on watchers and keys (`collector`).
//! 3. The `raft top` command merges the [`Report`]s of all members.

mod collector;
mod prefix;
mod ranking;
mod recorder;
mod report;

pub(crate) use collector::{Collector, serve_reports};
pub use prefix::{DEPTH_MAX, Prefix};
pub use raftwright_handlers::client_name::ClientName;
pub(crate) use raftwright_handlers::client_name::NAME_BYTES;
pub use ranking::{Amount, Group, Ranking};
pub(crate) use recorder::Recorder;
pub use recorder::SECONDS_MAX;
pub use report::{CallName, Calls, Lag, Load, Report, Size, Sizes, SlowCall, Watched};
