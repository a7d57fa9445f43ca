//! The `raft` program.

use std::process::ExitCode;

#[cfg(not(feature = "lab"))]
use raftwright_cli::NoMoreCommands as More;
#[cfg(feature = "lab")]
use raftwright_lab::LabCommands as More;

/// Threads free much of what other threads have allocated, at which the system's allocator is slow.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    raftwright_cli::main::<More>()
}
