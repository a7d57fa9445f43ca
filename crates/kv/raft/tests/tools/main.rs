//! Tests of `raft log`, `raft backup recover`, `raft dev` and `raft sim`, using the real binary.

mod corrupt_logs;
mod dev;
mod log;
mod recover;
mod sim;
mod support;
mod verdicts;
