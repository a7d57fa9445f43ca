//! Tests of the tools `raft log`, `raft backup recover`, `raft dev` and `raft sim`, with the real program.

mod dev;
mod fuzz;
mod log;
mod recover;
mod sim;
mod support;
mod verdicts;
