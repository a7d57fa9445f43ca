//! Simulation of whole clusters in one thread. The production `Server` and the production log run
//! on simulated disks, wires and time. One seed always makes the same run. Servers start with empty
//! directories, and create their cluster themselves.
//!
//! A run has two parts. First there are faults: processes and machines die at any point, cables are
//! cut, disks fail, and members come and go, while clients write. Then all faults end, and the
//! cluster must recover within a bounded time. The [`checkers`] observe everything that crosses an
//! interface, during the whole run.
//!
//! The simulation does not cover what `Node` adds: sockets, threads, and the real clock.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

pub mod checkers;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod diagram;
pub mod disk;
mod disk_faults;
pub mod disk_recorder;
#[cfg(feature = "model-check")]
pub mod explore;
pub mod faults;
pub mod hash;
pub mod host;
pub mod linear;
pub mod network;
pub mod observed_store;
pub mod observer;
pub mod plan;
pub mod probes;
mod random;
mod recovery;
mod run;
pub mod schedule;
mod shrink;
pub mod story;
pub mod trace;
mod unknown_peer;
mod watchers;
mod workload;
pub mod world;

pub use plan::{Plan, Reach, Storage};
pub use probes::Probe;
pub use run::{RunFailure, RunReport, run};
pub use schedule::{InjectedFault, Schedule};
pub use shrink::{Shrunk, shrink};
