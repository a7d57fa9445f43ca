//! Simulates several machines with Linux network namespaces. Each has its own IP address, and a
//! bridge connects them.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{self, Command};
use std::sync::atomic::{AtomicU32, Ordering};

use super::{clean, require, require_root};

/// Several machines, numbered from 1. They exist until this value is dropped.
pub struct Machines {
    prefix: String,
    count: usize,
}

impl Machines {
    pub fn new(count: usize) -> Self {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        require_root();
        require(&["ip"]);
        let network = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let machines = Self { prefix: format!("raft-{}-{network}", process::id()), count };
        let switch = machines.name(0);
        ip(&format!("netns add {switch}"));
        ip(&format!("-n {switch} link add switch type bridge"));
        ip(&format!("-n {switch} link set switch up"));
        for machine in 1..=count {
            let name = machines.name(machine);
            ip(&format!("netns add {name}"));
            ip(&format!("-n {name} link set lo up"));
            ip(&format!(
                "-n {switch} link add port{machine} type veth peer name eth0 netns {name}"
            ));
            ip(&format!("-n {switch} link set port{machine} master switch up"));
            ip(&format!("-n {name} address add {}/24 dev eth0", Self::address(machine)));
            ip(&format!("-n {name} link set eth0 up"));
        }
        machines
    }

    /// Returns the IP address of a machine.
    pub fn address(machine: usize) -> String {
        format!("10.99.0.{machine}")
    }

    fn name(&self, machine: usize) -> String {
        format!("{}-{machine}", self.prefix)
    }

    /// Returns a command that runs `program` in this machine's network namespace, with a clean
    /// environment.
    pub fn command(&self, machine: usize, program: impl AsRef<OsStr>) -> Command {
        let mut command = clean("ip");
        command.args(["netns", "exec", &self.name(machine)]).arg(program);
        command
    }

    /// Like [`Self::command`], with the file `hosts` mounted over `/etc/hosts`.
    pub fn command_with_hosts(&self, machine: usize, hosts: &Path, program: &str) -> Command {
        let mut command = self.command(machine, "unshare");
        command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]);
        command.arg(hosts).arg(program);
        command
    }

    /// Returns the contents of a hosts file that assigns these names to the machines, in order.
    pub fn hosts(names: &[&str]) -> String {
        let line = |(machine, name)| format!("{} {name}\n", Self::address(machine));
        (1..).zip(names).map(line).collect()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        (0..=self.count).for_each(|machine| ip(&format!("netns delete {}", self.name(machine))));
    }
}

/// Gives the current thread its own loopback network and its own mounts. The threads and processes
/// that it starts from now on share them, so a test can change them without affecting other tests.
#[cfg(target_os = "linux")]
pub fn isolate_thread() {
    require_root();
    require(&["ip", "mount"]);
    super::image::hide_mounts();
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace");
    ip("link set lo up");
}

fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).output().expect("the program ip");
    let error = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() || std::thread::panicking(), "ip {arguments}: {error}");
}
