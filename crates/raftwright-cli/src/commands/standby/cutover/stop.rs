//! Runs the `--stop` shell command, which stops the source during a cutover.
//!
//! The command runs in the background. The cutover continues as soon as the source has stopped,
//! even if the command has not exited yet.

use std::cell::{Cell, RefCell};
use std::io;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raftwright_migrate::StopCommand;
use tokio::time::sleep;

use crate::output::Printer;

/// How long to wait for the command to exit after the promotion.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether the command has exited.
const INTERVAL: Duration = Duration::from_millis(10);

/// Stops the source by running the `--stop` command, or by asking the user to do so.
pub(super) struct Stopper {
    command: Option<String>,
    output: Printer,
    /// Whether the user has been asked to stop the source manually.
    has_asked: Cell<bool>,
    /// The result of spawning the shell, or `None` if it has not been spawned yet.
    shell: RefCell<Option<io::Result<Child>>>,
}

impl Stopper {
    pub(super) const fn new(command: Option<String>, output: Printer) -> Self {
        Self { command, output, has_asked: Cell::new(false), shell: RefCell::new(None) }
    }

    pub(super) fn command(&self) -> Option<&str> {
        self.command.as_deref()
    }

    /// Returns the state of the stop command without blocking. The first call starts the command,
    /// or asks the user to stop the source if no command was given.
    pub(super) fn poll(&self) -> StopCommand {
        let Some(command) = &self.command else {
            if !self.has_asked.replace(true) {
                self.output.write_note(
                    "now disable and kill all members of the source; waiting until they stop",
                );
            }
            return StopCommand::Manual;
        };
        self.shell.borrow_mut().get_or_insert_with(|| {
            self.output.write_note(&format!("stopping the source: {command}"));
            // Redirect the command's output, because standard output is reserved for the result of
            // the cutover.
            Command::new("sh").args(["-c", command]).stdout(Stdio::from(io::stderr())).spawn()
        });
        self.state()
    }

    /// Kills the stop command after a failed cutover. The user may want to return to the source, so
    /// the command must not stop the source later.
    pub(super) fn cancel(&self) {
        if let Some(Ok(shell)) = &mut *self.shell.borrow_mut()
            && matches!(shell.try_wait(), Ok(None))
        {
            // This fails only if the shell has exited in the meantime.
            let _may_have_ended = shell.kill().and_then(|()| shell.wait());
            self.output.write_note(
                "warning: killed the shell that ran the stop command; processes that it started \
                 may still stop the source",
            );
        }
    }

    /// Waits briefly for the stop command after the promotion, and prints a warning unless it has
    /// succeeded. A running command is not killed, because it may still have members to disable.
    pub(super) async fn finish(&self) {
        let begun = Instant::now();
        while self.state() == StopCommand::Running && begun.elapsed() < FINISH_TIMEOUT {
            sleep(INTERVAL).await;
        }
        let what = match self.state() {
            StopCommand::Manual | StopCommand::Succeeded => return,
            StopCommand::Running => "is still running".into(),
            StopCommand::Failed(why) => format!("has failed ({why})"),
        };
        self.output.write_note(&format!(
            "warning: the source has stopped, but the stop command {what}; check that every member \
             of the source is disabled"
        ));
    }

    fn state(&self) -> StopCommand {
        match &mut *self.shell.borrow_mut() {
            None => StopCommand::Manual,
            Some(Err(error)) => StopCommand::Failed(error.to_string()),
            Some(Ok(shell)) => match shell.try_wait() {
                Ok(None) => StopCommand::Running,
                Ok(Some(status)) if status.success() => StopCommand::Succeeded,
                Ok(Some(status)) => StopCommand::Failed(status.to_string()),
                Err(error) => StopCommand::Failed(error.to_string()),
            },
        }
    }
}
