//! Tools for testing your state machine. This module requires the `testing` feature.
//!
//! [`check`] verifies that the state machine is deterministic. [`Cluster`] runs real nodes inside
//! the test process, and lets you inject crashes and network partitions.
//!
//! ```
//! # use std::io::{self, Read};
//! # use raftwright::{Codec, Entry, Snapshot, StateMachine};
//! # #[derive(Default)]
//! # struct Counter(u64);
//! # impl StateMachine for Counter {
//! #     const NAME: &str = "counter";
//! #     type Command = u64;
//! #     type Response = u64;
//! #     fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
//! #         self.0 += entry.command;
//! #         Ok(self.0)
//! #     }
//! #     fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
//! #         Ok(Box::new(self.0.encode()?))
//! #     }
//! #     fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
//! #         self.0 = u64::read_from(from)?;
//! #         Ok(())
//! #     }
//! # }
//! use raftwright::testing::{Cluster, check};
//!
//! check(Counter::default, |random| random.below(10))?;
//!
//! let mut cluster = Cluster::start(Counter::default);
//! cluster.node(0).write(2).wait()?;
//! cluster.crash(0);
//! assert_eq!(cluster.node(1).write(3).wait()?, 5);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod check;
mod cluster;
mod error;
mod replay;

pub use check::{check, check_on_disk};
pub use cluster::{Cluster, FreePort};
pub use error::{Cause, CheckError};
pub use raftwright_core::Random;
