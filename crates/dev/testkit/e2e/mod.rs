//! Shared helpers for the end-to-end tests: processes, ports, servers, clusters, load generation
//! and final checks.

mod agreement;
pub mod as_etcd;
pub mod backup;
mod ca;
mod client;
mod cluster;
pub mod corruption;
pub mod documents;
pub mod etcd;
pub mod health;
pub mod http;
pub mod http2;
#[cfg(target_os = "linux")]
mod image;
pub mod leases;
mod load;
pub mod logins;
mod machines;
pub mod peers;
mod pidfd;
mod poll;
mod ports;
mod process;
mod rng;
mod server;
mod test_dir;
mod text;
mod tracer;
mod wire;

use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

pub use crate::system::{etcd_folder, require, require_root, search_path};
pub use agreement::{agree, messages_at_the_end};
pub use ca::Ca;
pub use client::{Ended, add, append, raft, remove, run, shell};
pub use cluster::{Cluster, address_list};
#[cfg(target_os = "linux")]
pub use image::Image;
pub use load::{Load, Progress, Report};
pub use machines::Machines;
#[cfg(target_os = "linux")]
pub use machines::isolate_thread;
pub use pidfd::Pidfd;
pub use poll::may_poll_again;
pub use ports::{free_ports, own_dev_ports, share_dev_ports};
pub use process::{Process, Seen, Signal, clean, readable};
pub use rng::Rng;
pub use server::{Server, rejected};
pub use test_dir::TestDir;
pub use text::{appended_at, is_stamp, unstamped};
pub use tracer::Tracer;
pub use wire::Wire;

/// Returns the path of the binary under test.
pub fn binary() -> &'static str {
    static PATH: LazyLock<PathBuf> = LazyLock::new(|| crate::profile_dir().join("raft"));
    PATH.to_str().expect("a path that is text")
}

/// A script that runs a command as if the OS could not identify the user of a local connection.
pub const WITHOUT_NETLINK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/without_netlink.py");

/// The timeout for every wait. It is much longer than necessary, even on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The default election timeout. It is short so that elections finish quickly, but still long
/// enough for a busy machine with two cores.
pub const ELECTION_TIMEOUT: &str = "400ms";
