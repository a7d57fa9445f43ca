//! The end-to-end tests that move much data, put servers under load or wait for long timeouts. They
//! are like those in `e2e/`, but run only on request, and best with an optimized build:
//!
//! ```text
//! cargo test --workspace --config .ci/optimised.toml --test slow
//! ```

#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

mod backup;
mod backup_settings;
mod backup_target;
mod budget;
mod copies;
mod corruption;
mod crash;
mod crowd;
mod erase;
mod etcd_bursts;
mod fake_s3;
mod first_start;
mod force_new_cluster;
mod lifecycle;
mod lost_files;
mod on_disk;
mod retries;
mod revisions;
mod salvage;
mod sizes;
mod snapshots;
mod survivor;
