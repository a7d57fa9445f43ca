//! The `raft` command line: running a server, and the commands that work with a cluster or a data
//! directory.
//!
//! [`main`] parses the command line and runs the selected command. Each module under `commands`
//! defines the arguments of one subcommand and runs it. The classic flags (`raft -c ... -p ...`)
//! are translated into the same arguments. Commands print their results through [`output`], and
//! report failures with one of the codes in [`exit`].
//!
//! Another crate can add subcommands by implementing [`MoreCommands`]. The public modules of this
//! crate exist to support such subcommands.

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
mod time;
mod usage;
pub mod values;

pub use commands::etcd::table as etcd_flags;
pub use commands::server::{PRINT_BYTES_ON_TERMINAL, api};
pub use commands::{MoreCommands, NoMoreCommands, why};
pub use context::Context;
pub use program::{Cli, main};
pub use route::Route;
pub use usage::{closest_classic_command, describe_parse_error};
