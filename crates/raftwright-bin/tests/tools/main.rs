//! Tests of `raft log`, `raft backup recover`, `raft dev` and `raft sim`, using the real binary.

mod dev;
mod fuzz;
mod log;
mod recover;
mod sim;
mod support;
mod verdicts;
