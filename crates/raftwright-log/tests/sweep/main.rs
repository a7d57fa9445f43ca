//! The sweep: damages every byte, every page and every file of small data directories. A simple
//! reader of the format (`layout`) computes the expected result. An inspection and a start must
//! both give this result: never wrong data, and never a loss of acknowledged data without an error.
//!
//! `RAFT_LOG_CASE` selects a single case. A failed run prints its value. `RAFT_TEST_LONG` flips
//! every bit.
#![allow(missing_docs, unreachable_pub, clippy::print_stdout)]

mod change;
mod image;
mod layout;
mod scene;
mod second_reader;
#[path = "../support/mod.rs"]
mod support;
mod sweep;
