//! Tests the linearizability checker on histories with known verdicts, against another checker,
//! against brute force, and on histories with a million operations. A history is called *legal* if
//! it is linearizable.
//!
//! To check only the random history with seed 17, run:
//!
//! ```text
//! RAFT_LINEAR_SEED=17 cargo test -p raftwright-sim --test linear reference_models
//! ```

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the tests print figures, and the command that repeats a failed run"
)]

mod chained;
mod corpus;
mod drawn;
mod map;
mod naive;
mod other;
mod reference_models;
mod scale;
mod world;
