//! Tools for testing your state machine. This module requires the `testing` feature.
//!
//! [`check`] verifies that the state machine is deterministic and keeps your invariants.
//! [`check_upgrade`] verifies that a new release can run beside the previous one, and take over from it.
//! [`Cluster`] runs real nodes inside the test process, and lets you inject crashes and network
//! partitions, add members, and mix releases.
//!
//! ```
//! # #[derive(Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
//! # struct Counter(u64);
//! # impl raftwright::State for Counter {
//! #     const NAME: &str = "counter";
//! #     type Codec = raftwright::Json;
//! #     type Command = u64;
//! #     type Response = u64;
//! #     fn apply(&mut self, entry: raftwright::Entry<u64>) -> u64 {
//! #         self.0 += entry.command;
//! #         self.0
//! #     }
//! # }
//! use raftwright::testing::{Cluster, check};
//!
//! check::<Counter>(|random| 2 * random.below(10), |counter| assert_eq!(counter.0 % 2, 0))?;
//!
//! let mut cluster = Cluster::<Counter>::start();
//! cluster.node(0).write(2).wait()?;
//! cluster.crash(0);
//! assert_eq!(cluster.node(1).write(3).wait()?, 5);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod check;
mod cluster;
mod entries;
mod error;
mod free_port;
mod member;
mod replay;
mod upgrade;

pub use check::{check, check_on_disk};
pub use cluster::Cluster;
pub use error::{Cause, CheckError};
pub use free_port::FreePort;
pub use raftwright_core::Random;
pub use upgrade::{check_upgrade, check_upgrade_on_disk};
