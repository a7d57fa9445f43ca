//! Progress of long work with files, on a terminal.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use raftwright_log::ReadProgress;

use super::text;

/// Time before progress is shown. Shorter work needs none.
const PROGRESS_DELAY: Duration = Duration::from_millis(500);

/// Line on a terminal that shows the progress of a long command.
pub(crate) struct ProgressLine {
    doing: &'static str,
    begun: Instant,
    wanted: bool,
    shown: Option<u64>,
}

impl ProgressLine {
    pub(crate) fn new(doing: &'static str) -> Self {
        Self { doing, begun: Instant::now(), wanted: io::stderr().is_terminal(), shown: None }
    }

    /// Shows the progress line only if `wanted` is true.
    pub(crate) const fn show_only_if(mut self, wanted: bool) -> Self {
        self.wanted &= wanted;
        self
    }

    pub(crate) fn show(&mut self, progress: ReadProgress) {
        self.show_count(progress.done, progress.total, &text::format_size(progress.total));
    }

    /// Shows the progress of anything that can be counted. `size` is the total as text.
    pub(crate) fn show_count(&mut self, done: u64, total: u64, size: &str) {
        let percent = done.saturating_mul(100) / total.max(1);
        if !self.wanted || self.shown == Some(percent) {
            return;
        }
        if self.begun.elapsed() > PROGRESS_DELAY {
            let _ = write!(io::stderr(), "\r{} {size}: {percent}%\x1b[K", self.doing);
            self.shown = Some(percent);
        }
    }

    pub(crate) fn clear(&mut self) {
        if self.shown.is_some() {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
