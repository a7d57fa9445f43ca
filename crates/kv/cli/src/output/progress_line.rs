//! A progress indicator for long file operations, such as `reading 2 GiB: 40%`. It is only shown if
//! standard error is a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use raftwright_log::ReadProgress;

use super::text;

/// How long an operation must run before its progress is shown.
const PROGRESS_DELAY: Duration = Duration::from_millis(500);

/// A line on the terminal that is overwritten as an operation progresses.
pub(crate) struct ProgressLine {
    /// The verb at the start of the line, such as "reading".
    doing: &'static str,
    begun: Instant,
    wanted: bool,
    /// The percentage that was last printed.
    shown: Option<u64>,
}

impl ProgressLine {
    pub(crate) fn new(doing: &'static str) -> Self {
        Self { doing, begun: Instant::now(), wanted: io::stderr().is_terminal(), shown: None }
    }

    /// Disables the progress line unless `wanted` is `true`.
    pub(crate) const fn show_only_if(mut self, wanted: bool) -> Self {
        self.wanted &= wanted;
        self
    }

    pub(crate) fn show(&mut self, progress: ReadProgress) {
        self.show_count(progress.done, progress.total, &text::format_size(progress.total));
    }

    /// Shows that `done` out of `total` units are complete. `size` is the total as text, such as
    /// `2 GiB`.
    pub(crate) fn show_count(&mut self, done: u64, total: u64, size: &str) {
        let percent = done.saturating_mul(100) / total.max(1);
        if !self.wanted || self.shown == Some(percent) {
            return;
        }
        if self.begun.elapsed() > PROGRESS_DELAY {
            let _written = write!(io::stderr(), "\r{} {size}: {percent}%\x1b[K", self.doing);
            self.shown = Some(percent);
        }
    }

    pub(crate) fn clear(&mut self) {
        if self.shown.take().is_some() {
            let _written = write!(io::stderr(), "\r\x1b[K");
        }
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        self.clear();
    }
}
