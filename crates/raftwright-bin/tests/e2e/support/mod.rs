//! Common code of the end-to-end tests: processes, ports, servers, clusters, load, and final
//! checks.

mod agreement;
mod client;
mod cluster;
mod company;
mod dice;
mod image;
mod load;
mod machines;
mod ports;
mod process;
mod programs;
mod scene;
mod server;
mod text;
mod tracer;
mod wire;

use std::time::Duration;

pub(crate) use agreement::{agree, messages_at_the_end};
pub(crate) use client::{Ended, add, append, raft, remove, run, shell};
pub(crate) use cluster::{Cluster, address_list};
pub(crate) use company::Company;
pub(crate) use dice::Dice;
pub(crate) use image::Image;
pub(crate) use load::{Load, Progress, Report};
pub(crate) use machines::{Machines, is_root};
pub(crate) use ports::free_ports;
pub(crate) use process::{Pidfd, Process, Seen, Signal, clean, readable};
pub(crate) use programs::{are_installed, etcd_folder, search_path};
pub(crate) use scene::Scene;
pub(crate) use server::Server;
pub(crate) use text::{appended_at, is_stamp, unstamped};
pub(crate) use tracer::Tracer;
pub(crate) use wire::Wire;

/// The program under test.
pub(crate) const RAFT: &str = env!("CARGO_BIN_EXE_raft");

/// Limit for every wait. It is much longer than necessary, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// The default election timeout. It is short, so that tests need not wait for elections, but long
/// enough for two busy cores.
pub(crate) const ELECTION_TIMEOUT: &str = "400ms";
