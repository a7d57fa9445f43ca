//! The `raft` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    raftwright_cli::run()
}
