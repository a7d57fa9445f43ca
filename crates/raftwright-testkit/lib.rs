//! Code that the tests of several crates share.

#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]
#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

#[cfg(feature = "e2e")]
pub mod e2e;
pub mod fuzz;
pub mod log;
pub mod system;

use std::env;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Returns `true` if randomised tests are to use their large counts, as in `.ci/search`, which lists each such test.
pub fn is_long() -> bool {
    env::var_os("RAFT_TEST_LONG").is_some()
}

/// Returns this many seeds for a randomised test. They begin at zero, or at `RAFT_TEST_SEED`.
pub fn seeds(count: u64) -> Range<u64> {
    let first = env::var("RAFT_TEST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    first..first + count
}

/// Returns how many of its `count` runs a slow randomised test makes: a sixth, or all with `RAFT_TEST_FULL` or
/// `RAFT_TEST_LONG`. CI makes all of them with an optimised build.
pub fn sample(count: u64) -> u64 {
    if is_long() || env::var_os("RAFT_TEST_FULL").is_some() { count } else { count.div_ceil(6) }
}

/// Returns a path from the root of the repository.
pub fn in_project(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// Returns the folder of the binaries that were built with this test, such as `target/debug`.
pub fn profile_dir() -> PathBuf {
    let test = env::current_exe().expect("the path of this test");
    test.ancestors().nth(2).expect("a test is in `deps`").to_owned()
}

/// Returns cargo's target directory.
pub fn target_dir() -> PathBuf {
    profile_dir().parent().expect("a profile is in the target directory").to_owned()
}
