//! End-to-end tests of the program, with real processes, disks and sockets.
//!
//! Each test waits for a specific event, such as a line, an exit or an answer, for at most
//! [`support::TIMEOUT`]. The tests do not check speed. A failed test keeps its folder, with the
//! data and the output of every server, and prints its path.

#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

mod advice;
mod backup;
mod bench;
mod calls;
mod changes;
mod classic;
mod client_certificates;
mod copies;
mod crash;
mod crowd;
mod dev;
mod directory;
mod disk;
mod early;
mod etcd;
mod etcd_leases;
mod etcd_logins;
mod etcd_members;
mod etcd_snapshot;
mod etcd_watches;
mod full_disk;
mod grpc_status;
mod health;
mod init;
mod input;
mod install;
mod listening;
mod map;
mod member;
mod membership;
mod package;
mod patroni;
mod power;
mod readme;
mod reads;
mod recovery;
mod result;
mod retries;
mod revisions;
mod security;
mod sizes;
mod snapshots;
mod state_machines;
mod stopping;
mod support;
mod systemd;
mod text_log;
mod users;
mod why;
