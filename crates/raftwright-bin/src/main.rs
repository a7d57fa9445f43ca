//! The `raft` program.

use std::process::ExitCode;

#[cfg(not(feature = "lab"))]
use raftwright_cli::NoMoreCommands as More;
#[cfg(feature = "lab")]
use raftwright_lab::LabCommands as More;

fn main() -> ExitCode {
    raftwright_cli::main::<More>()
}
