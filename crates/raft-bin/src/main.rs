//! The `raft` program.

use std::process::ExitCode;

fn main() -> ExitCode {
    raft_cli::run()
}
