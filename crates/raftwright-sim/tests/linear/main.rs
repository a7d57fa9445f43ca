//! Tests of the linearizability checker: with histories of known verdicts, against another checker
//! and against brute force, and with a million operations.
//!
//! `RAFT_LINEAR_SEED=17 cargo test -p raftwright-sim --test linear reference_models` checks only history 17.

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
