//! Simulation of whole clusters in one thread. The production `Server` and the production log run
//! on simulated disks, wires and time. One seed always makes the same run. Servers start with empty
//! directories, and create their cluster themselves.
//!
//! A run has two parts. First there are faults: processes and machines die at any point, cables are
//! cut, disks fail, and members come and go, while clients write. Then all faults end, and the
//! cluster must recover within a bounded time. The checkers observe everything that crosses an
//! interface, during the whole run.
//!
//! The simulation does not cover what `Node` adds: sockets, threads, and the real clock.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

/// Declares an enum whose variants have names, with the list of all of them.
macro_rules! named_enum {
    ($(#[$meta:meta])* pub enum $kind:ident {
        $($(#[$own:meta])* $variant:ident = $name:literal,)*
    }) => {
        $(#[$meta])*
        pub enum $kind {
            $($(#[$own])* $variant,)*
        }

        impl $kind {
            /// All values, in the order of their declaration.
            pub const ALL: [Self; [$($name),*].len()] = [$(Self::$variant),*];

            /// Returns the name, as on the command line and in reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }
        }
    };
}

mod backup;
mod checkers;
mod client;
mod cluster;
pub mod disk;
mod faults;
mod host;
pub mod linear;
mod network;
mod observer;
pub mod plan;
mod probes;
mod run;
mod schedule;
mod standby;
pub mod story;
pub mod trace;
mod world;

pub use checkers::{Violation, is_quorum};
pub use network::Participant;
pub use plan::{Plan, Reach, Storage};
pub use probes::Probe;
pub use run::shrink::{Shrunk, shrink};
pub use run::{RunFailure, RunReport, run};
pub use schedule::{InjectedFault, Schedule};
pub use trace::{diagram, hash};

/// Locks a mutex, even after a panic, which a run reports as its violation.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
