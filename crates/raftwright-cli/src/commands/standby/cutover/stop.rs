//! The shell command that stops the source. It runs beside the cutover, which does not wait for its end.

use std::cell::{Cell, RefCell};
use std::io;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use raftwright_migrate::StopCommand;
use tokio::time::sleep;

use crate::output::Printer;

/// Time for which its result is awaited after the promotion, and the interval of the looks at it.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);
const INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct Stopper {
    command: Option<String>,
    output: Printer,
    has_asked: Cell<bool>,
    shell: RefCell<Option<io::Result<Child>>>,
}

impl Stopper {
    pub(super) const fn new(command: Option<String>, output: Printer) -> Self {
        Self { command, output, has_asked: Cell::new(false), shell: RefCell::new(None) }
    }

    pub(super) fn command(&self) -> Option<&str> {
        self.command.as_deref()
    }

    /// Starts the command or asks the user, once. Returns the state of the command.
    pub(super) fn poll(&self) -> StopCommand {
        let Some(command) = &self.command else {
            if !self.has_asked.replace(true) {
                self.output
                    .write_note("now disable and kill all members of the source; waiting for that");
            }
            return StopCommand::Manual;
        };
        self.shell.borrow_mut().get_or_insert_with(|| {
            self.output.write_note(&format!("stopping the source: {command}"));
            // Standard output is for the result.
            Command::new("sh").args(["-c", command]).stdout(Stdio::from(io::stderr())).spawn()
        });
        self.state()
    }

    /// Ends the command after a failure. The source may be wanted again, and must then not be killed.
    pub(super) fn cancel(&self) {
        if let Some(Ok(shell)) = &mut *self.shell.borrow_mut()
            && matches!(shell.try_wait(), Ok(None))
        {
            let _may_have_ended = shell.kill().and_then(|()| shell.wait());
            self.output.write_note(
                "warning: the shell of the stop command was killed; programs that it has started may still stop the source",
            );
        }
    }

    /// Warns unless the command succeeds soon after the promotion. It is left running: it may have more to disable.
    pub(super) async fn finish(&self) {
        let begun = Instant::now();
        while self.state() == StopCommand::Running && begun.elapsed() < FINISH_TIMEOUT {
            sleep(INTERVAL).await;
        }
        let what = match self.state() {
            StopCommand::Manual | StopCommand::Succeeded => return,
            StopCommand::Running => "still runs".into(),
            StopCommand::Failed(why) => format!("has failed ({why})"),
        };
        self.output.write_note(&format!(
            "warning: the source has stopped, but the stop command {what}; check that each member is disabled"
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
