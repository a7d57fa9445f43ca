//! End-to-end tests of the binary, with real processes, disks and sockets. They need only a Rust
//! toolchain.
//!
//! Each test waits for specific events, such as a line of output, a process exit or a response, for
//! at most `TIMEOUT`. The tests do not check performance. A failed test keeps its directory, which
//! contains the data and the output of every server, and prints the path.

#![allow(clippy::print_stderr, reason = "the output of a test is shown if it fails")]

mod advice;
mod audit;
mod changes;
mod classic;
mod client_urls;
mod connections;
mod console;
mod declared;
mod dev;
mod directory;
mod early;
mod etcd;
mod etcd_files;
mod etcd_flags;
mod etcd_gateway;
mod etcd_leases;
mod etcd_logins;
mod etcd_members;
mod etcd_watches;
mod fence;
mod grpc;
mod health;
mod history;
mod http;
mod incidents;
mod input;
mod listening;
mod logs;
mod map;
mod member;
mod membership;
mod memory;
mod message_log;
mod mistakes;
mod nearness;
mod old_data;
mod peer_urls;
mod peers;
mod proxy;
mod readme;
mod reads;
mod recovery;
mod result;
mod security;
mod state_machines;
mod status;
mod stopping;
#[cfg(target_os = "linux")]
mod systemd;
mod times;
mod top;
mod undo;
mod upgrade;
mod users;
mod verify;
mod why;
