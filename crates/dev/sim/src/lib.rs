//! A deterministic simulator that runs whole clusters in one thread.
//!
//! The production `Server` and the production write-ahead log run on simulated disks, network
//! connections and clocks. All randomness is derived from a seed, so the same [`Plan`] always
//! produces the same run, and every failure can be replayed. Servers start with empty data
//! directories and bootstrap the cluster themselves.
//!
//! A run has two phases:
//!
//! 1. In the *fault phase*, clients send requests while processes crash, machines lose power, the
//!    network is partitioned, disks fail, and members are added and removed.
//! 2. In the *recovery phase*, all faults have ended, and the cluster must recover within a bounded
//!    time.
//!
//! Throughout the run, *checkers* observe everything that crosses an interface, and report a
//! [`Violation`] if a guarantee is broken. Start reading at [`run()`].
//!
//! The simulator does not cover what `Node` adds to `Server`: sockets, threads and the real clock.
//! Of etcd's API, it runs the handlers for keys, leases and watches, but not HTTP, TLS or logins.

#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

/// Declares an enum with a string name for each variant, a `name` method, and a constant `ALL` that
/// lists the variants.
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

            /// Returns the name that is used on the command line and in reports.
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
mod etcd;
mod faults;
mod host;
pub mod linear;
mod network;
mod observer;
pub mod plan;
mod probes;
mod run;
mod schedule;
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

/// Locks a mutex and ignores poisoning. The panic that poisoned the mutex is reported as the run's
/// violation.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
