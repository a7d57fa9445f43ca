//! Tests of the log, with one module per topic.
#![allow(missing_docs, clippy::print_stdout)]

mod buffer;
mod compact;
mod crash;
mod descriptors;
mod dir;
mod end;
mod entries;
mod erase;
mod fixture;
mod inspect;
mod last_write;
mod open;
mod real_disk;
mod reference_model;
mod repair;
mod scrub;
mod snapshots;
mod space;
mod state_files;
