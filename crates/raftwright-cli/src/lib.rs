//! The command line of `raft`: the server, and the commands for a cluster and its data directories.
//!
//! [`main`] parses the command line. Each module in `commands` has the arguments of a subcommand,
//! and runs them; the classic flags build the same arguments. All results are written in one place
//! ([`output`]), and the shell receives an exit code ([`exit`]). Another crate can add subcommands
//! ([`MoreCommands`]); the public modules are for these.

mod classic;
pub mod client;
mod commands;
mod context;
mod endpoints;
pub mod errors;
pub mod exit;
pub mod host;
mod input;
pub mod local_cluster;
mod offline;
pub mod output;
mod program;
mod route;
mod secret;
mod source;
mod usage;
pub mod values;

pub use commands::etcd::table as etcd_flags;
pub use commands::server::{PRINT_BYTES_ON_TERMINAL, api};
pub use commands::{MoreCommands, NoMoreCommands, why};
pub use context::Context;
pub use program::{Cli, main};
pub use route::Route;
pub use usage::{closest_classic_command, describe_parse_error};
