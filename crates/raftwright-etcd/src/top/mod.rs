//! The data of `raft top`: who causes the load, and what fills the store.
//!
//! Each thread that answers clients sums their calls in tables of a bounded size, one set for each second
//! (`recorder`). When an administrator asks, the thread `top` adds these tables up, and looks at the watchers and the
//! keys (`collector`). The asker adds up the [`Report`]s of all members.

mod collector;
mod prefix;
mod ranking;
mod recorder;
mod report;

pub use collector::Collector;
pub use prefix::{DEPTH_MAX, Prefix};
pub use ranking::{Amount, Group, Ranking};
pub use recorder::SECONDS_MAX;
pub(crate) use recorder::{Recorder, Recording, Traffic};
pub(crate) use report::NAME_BYTES;
pub use report::{CallName, Calls, ClientName, Lag, Load, Report, Size, Sizes, SlowCall, Watched};
