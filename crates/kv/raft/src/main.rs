//! The `raft` binary: the commands of `raftwright-cli`, plus those of `raftwright-lab` if the `lab`
//! feature is enabled.

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

#[cfg(not(feature = "lab"))]
use raftwright_cli::NoMoreCommands as More;
#[cfg(feature = "lab")]
use raftwright_lab::LabCommands as More;

/// The server often allocates memory on one thread and frees it on another. The system allocator is
/// slow at this, so the binary uses mimalloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns unused memory to the operating system. By itself, mimalloc does so only while it is busy, so
/// a quiet server would keep the memory of its last burst.
fn release_memory() {
    loop {
        thread::sleep(Duration::from_secs(2));
        mimalloc::collect(false);
    }
}

fn main() -> ExitCode {
    // Without this thread, the process only keeps more memory.
    let _started = thread::Builder::new().name("release-memory".into()).spawn(release_memory);
    raftwright_cli::main::<More>()
}
