//! Uses `strace` to make system calls of a server fail or hang.

use std::path::Path;
use std::process::Command;

use super::process::{Process, Signal, clean};
use super::{Server, TestDir};

/// Injects faults into the system calls of a running server until this value is dropped.
pub struct Tracer(Process);

impl Tracer {
    /// Attaches to the server and starts injecting `fault`, which uses the syntax of
    /// `strace --inject`.
    pub fn attach(test_dir: &TestDir, server: &Server, fault: &str) -> Self {
        let mut command = clean("strace");
        command.args(["-f", "-e", &traced(fault), "-e", &format!("inject={fault}")]);
        command.args(["-o", "/dev/null", "-p", &server.process().pid().to_string()]);
        let name = format!("strace-{}", server.port);
        let process = Process::spawn(command, &name, &test_dir.record(&name));
        process.wait_err(" attached");
        Self(process)
    }

    /// Returns a command that starts the server with the fault already active. The traced calls are
    /// written to `record`.
    pub fn command(server: &Server, fault: &str, record: &Path) -> Command {
        let inner = server.command();
        let mut command = clean("strace");
        // With `-D`, `strace` runs as a grandchild, so the test's direct child is the server
        // itself.
        command.args(["-D", "-f", "-qq", "-e", &traced(fault), "-e", &format!("inject={fault}")]);
        command.arg("-o").arg(record).arg("--").arg(inner.get_program()).args(inner.get_args());
        for (name, value) in inner.get_envs() {
            if let Some(value) = value {
                command.env(name, value);
            }
        }
        command
    }

    /// Stops injecting faults. A call that is already being delayed still completes after its
    /// delay.
    pub fn detach(self) {
        self.0.signal(Signal::TERM);
        self.0.wait_end();
    }
}

/// Returns an `strace` filter for only the calls named in the fault, so that other calls are not
/// slowed down.
fn traced(fault: &str) -> String {
    let calls = fault.split_once(':').map_or(fault, |(calls, _)| calls);
    format!("trace={calls}")
}
