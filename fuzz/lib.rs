//! Coverage-guided fuzz targets for every parser of untrusted bytes.
//!
//! A target is a list of *parts*, such as the decoders of one file format, and the first byte of an
//! input selects the part. A part panics if it finds a bug, and otherwise reports whether the input
//! was accepted. Most parts recompute checksums first, because an attacker can do that too, and
//! because the fuzzer would otherwise never get past them.
//!
//! `.ci/search --only fuzz` runs the targets under libFuzzer, and `cargo test` replays the corpus in
//! `corpus/`. See `docs/internals/testing.md`.

#![allow(missing_docs, missing_debug_implementations, reason = "only tests use this crate")]
#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

pub mod image;
#[path = "../crates/lib/replica/tests/server/server/net.rs"]
#[allow(dead_code, unreachable_pub, reason = "the server's tests use the rest")]
mod net;
#[path = "../crates/kv/store/tests/store/support/mod.rs"]
mod store_support;
mod targets {
    pub mod api;
    pub mod backup_objects;
    pub mod cluster;
    pub mod etcd_database;
    pub mod etcd_wal;
    pub mod hpack;
    pub mod http;
    pub mod import_messages;
    pub mod jwt;
    pub mod peer_frames;
    pub mod peer_secret;
    pub mod store_commands;
    pub mod store_files;
    pub mod wal;
    pub mod x509;
}

use std::fs::File;
use std::io::Read;

use flate2::read::GzDecoder;
use raftwright_testkit::in_project;

pub use targets::*;

/// `Ok` if an input was accepted, and otherwise the reason why it was rejected.
pub type Verdict = Result<(), String>;

/// One part of a target.
pub type Part = fn(&[u8]) -> Verdict;

/// Returns the number of the part that `input` selects, and the input for that part.
pub fn select<'a>(parts: &[Part], input: &'a [u8]) -> (usize, &'a [u8]) {
    let (first, rest) = first_byte(input);
    (usize::from(first) % parts.len(), rest)
}

/// Tries one input, and panics if it reveals a bug.
pub fn fuzz(parts: &[Part], input: &[u8]) {
    let (part, input) = select(parts, input);
    drop(parts[part](input));
}

/// Returns the names and contents of the stored inputs of a target.
pub fn corpus(target: &str) -> Vec<(String, Vec<u8>)> {
    let file = File::open(in_project(&format!("fuzz/corpus/{target}.tar.gz"))).expect("a corpus");
    let mut archive = tar::Archive::new(GzDecoder::new(file));
    let mut inputs = Vec::new();
    for entry in archive.entries().expect("an archive") {
        let (mut entry, mut input) = (entry.expect("an entry"), Vec::new());
        entry.read_to_end(&mut input).expect("an input");
        inputs.push((entry.path().expect("a name").display().to_string(), input));
    }
    inputs
}

/// Splits off the first byte, which is 0 for an empty input.
fn first_byte(input: &[u8]) -> (u8, &[u8]) {
    input.split_first().map_or((0, &[]), |(first, rest)| (*first, rest))
}

/// Splits an input into records, each of which starts with its length in two bytes.
fn records(mut input: &[u8]) -> Vec<&[u8]> {
    let mut records = Vec::new();
    while let Some((length, rest)) = input.split_first_chunk() {
        let record;
        (record, input) = rest.split_at(rest.len().min(u16::from_le_bytes(*length).into()));
        records.push(record);
    }
    records
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    /// Replays a corpus, and returns how many inputs each part has rejected and accepted.
    fn replay(target: &str, parts: &[Part]) -> Vec<[usize; 2]> {
        let mut counts = vec![[0; 2]; parts.len()];
        for (name, input) in corpus(target) {
            let (part, input) = select(parts, &input);
            let verdict = catch_unwind(|| parts[part](input));
            let verdict = verdict.unwrap_or_else(|_| panic!("the input {name} of {target} failed"));
            counts[part][usize::from(verdict.is_ok())] += 1;
        }
        counts
    }

    /// Each part must accept one input and reject another, which shows that the corpus still matches
    /// the format.
    macro_rules! replay {
        ($($target:ident)+) => {$(
            #[test]
            fn $target() {
                let counts = replay(stringify!($target), $target::PARTS);
                assert!(!counts.as_flattened().contains(&0), "rejected and accepted: {counts:?}");
            }
        )+};
    }

    replay!(backup_objects cluster etcd_database etcd_wal hpack import_messages);
    replay!(peer_frames peer_secret store_commands store_files wal x509);

    #[test]
    fn jwt() {
        let counts = replay("jwt", jwt::PARTS);
        jwt::stop_server();
        assert!(!counts.as_flattened().contains(&0), "rejected and accepted: {counts:?}");
    }

    // For the next two targets, the counts depend on how fast the server responds.

    #[test]
    fn api() {
        replay("api", api::PARTS);
        api::stop_server();
    }

    #[test]
    fn http() {
        replay("http", http::PARTS);
        http::stop_server();
    }
}
