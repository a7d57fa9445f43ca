//! Tests of the log, one aspect in each file.
#![allow(missing_docs, clippy::print_stdout)]

mod buffer;
mod compact;
mod crash;
mod dir;
mod entries;
mod fixture;
mod inspect;
mod open;
mod real_disk;
mod reference_model;
mod snapshots;
mod space;
