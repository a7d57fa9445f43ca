//! The libFuzzer binary for the target of the same name.
#![no_main]

libfuzzer_sys::fuzz_target!(|input| raftwright_fuzz::fuzz(raftwright_fuzz::cluster::PARTS, input));
