//! Code that the tests of several crates share.

#![allow(missing_docs, reason = "only tests use this crate")]

pub mod fuzz;
