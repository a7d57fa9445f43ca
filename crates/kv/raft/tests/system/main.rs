//! System tests: end-to-end tests that need root, a browser, Debian packages or third-party
//! programs.
//!
//! Run them with `cargo test --workspace --test system`. If something is missing, a test fails and
//! says what to install.

#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

mod authors;
mod backup;
mod calls;
mod certificate_kinds;
mod client_certificates;
mod client_port;
mod client_urls;
mod directory;
mod disk;
mod etcd;
mod etcd_flags;
mod etcd_import;
mod etcd_leases;
mod etcd_logins;
mod etcd_members;
mod etcd_return;
mod etcd_snapshot;
mod faults;
mod full_disk;
mod health;
mod init;
mod install;
mod keys;
mod listening;
mod mistakes;
mod owners;
mod package;
mod page;
mod patroni;
mod peers;
mod power;
mod prometheus;
mod readme;
mod reads;
mod released;
mod revocation;
mod routes;
mod security;
mod small_volume;
mod stopping;
mod strangers;
mod unidentified;
mod users;
