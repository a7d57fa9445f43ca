//! Test helpers that are shared by several crates.

#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]
#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

#[cfg(feature = "e2e")]
pub mod e2e;
pub mod log;
pub mod memory;
pub mod system;

use std::env;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Returns `true` if randomized tests should run many more iterations. `.ci/search` lists these
/// tests and runs them in this mode.
pub fn is_long() -> bool {
    env::var_os("RAFT_TEST_LONG").is_some()
}

/// Returns `count` consecutive seeds for a randomized test. They begin at `RAFT_TEST_SEED`, or at
/// zero if it is not set.
pub fn seeds(count: u64) -> Range<u64> {
    let first = env::var("RAFT_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    first..first + count
}

/// Returns `true` if tests should try all their cases instead of a sample, as in `.ci/run --long`.
pub fn is_full() -> bool {
    is_long() || env::var_os("RAFT_TEST_FULL").is_some()
}

/// Returns how many of its `count` iterations a slow randomized test should run: a sixth, unless
/// [`is_full`].
pub fn sample(count: u64) -> u64 {
    if is_full() { count } else { count.div_ceil(6) }
}

/// Returns every `step`th case, or all cases if [`is_full`].
pub fn every<T>(step: usize, cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
    cases.into_iter().step_by(if is_full() { 1 } else { step })
}

/// Resolves a path that is relative to the repository root.
pub fn in_project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..").join(path)
}

/// Returns the directory of the binaries that were built with this test, such as `target/debug`.
pub fn profile_dir() -> PathBuf {
    let test = env::current_exe().expect("the path of this test");
    // How deep a test lies below this directory depends on the version of cargo.
    let dir = test.ancestors().find(|dir| dir.join(".cargo-lock").exists());
    dir.expect("a test that cargo has built").to_owned()
}

/// Returns cargo's target directory.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().expect("a profile is in the target directory").to_owned()
}
