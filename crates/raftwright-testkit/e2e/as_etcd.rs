//! The program under the name `etcd`.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::{Process, Scene, binary, clean};

/// The line for which programs that start etcd wait.
pub const READY: &str = "ready to serve client requests";

/// A command that runs in the folder of the test.
pub fn command(scene: &Scene, flags: &str) -> Command {
    let link = scene.join("etcd");
    if !link.exists() {
        symlink(binary(), &link).expect("a link");
    }
    let mut command = clean(link);
    command.args(flags.split_whitespace()).current_dir(scene.path());
    command
}

/// Starts a server, and waits until it is ready.
pub fn start(scene: &Scene, flags: &str) -> Process {
    let process = Process::spawn(command(scene, flags), "etcd", &scene.record("etcd"));
    process.wait_err(READY);
    process
}
