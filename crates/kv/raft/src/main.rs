//! The `raft` binary: the commands of `raftwright-cli`, plus those of `raftwright-lab` if the `lab`
//! feature is enabled.

use std::process::ExitCode;

#[cfg(not(feature = "lab"))]
use raftwright_cli::NoMoreCommands as More;
#[cfg(feature = "lab")]
use raftwright_lab::LabCommands as More;

/// The server often allocates memory on one thread and frees it on another. The system allocator is
/// slow at this, so the binary uses mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    raftwright_cli::main::<More>()
}
