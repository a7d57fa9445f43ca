//! Runs the binary through a symlink named `etcd`, so that it accepts etcd's command line.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::{Process, TestDir, binary, clean};

/// The log line that tools wait for when they start etcd.
pub const READY: &str = "ready to serve client requests";

/// Returns an `etcd` command with these flags that runs in the test directory.
pub fn command(test_dir: &TestDir, flags: &str) -> Command {
    let link = test_dir.join("etcd");
    if !link.exists() {
        symlink(binary(), &link).expect("a link");
    }
    let mut command = clean(link);
    command.args(flags.split_whitespace()).current_dir(test_dir.path());
    command
}

/// Starts a server, and waits until it is ready.
pub fn start(test_dir: &TestDir, flags: &str) -> Process {
    let process = Process::spawn(command(test_dir, flags), "etcd", &test_dir.record("etcd"));
    process.wait_err(READY);
    process
}
