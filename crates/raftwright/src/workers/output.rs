//! The output thread, which writes the shown mark and then the lines of the state machine. It is
//! separate, so that a stopped pager or a closed pipe never delays consensus.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use raftwright_core::Index;
use raftwright_log::ShownMark;
use raftwright_server::Show;
use raftwright_server::notice::Notice;

use crate::notice;
use crate::threads::lock;

/// Bytes of lines that may wait for a reader. Further lines are counted, but not kept.
const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Approximate memory of a waiting view, in bytes. It shares its text with the state machine.
const VIEW_BYTES: usize = 256;

/// A line of the state machine, as passed to the program that embeds a node.
#[derive(Clone, Debug)]
pub struct Line {
    /// Index of the entry that produced the line.
    pub index: Index,
    /// Text of the line, without a line feed.
    pub show: Show,
}

/// Function that receives the output lines of the state machine. An error ends the output, not the
/// node.
pub type Lines = Box<dyn FnMut(Line) -> io::Result<()> + Send>;

/// Longest time that a node waits at its end for its last lines to be read.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle of the thread that writes the state machine's output lines.
#[derive(Debug)]
pub(crate) struct OutputThread {
    shared: Arc<SharedOutput>,
}

/// Output lines that the reactor shares with the output thread.
#[derive(Debug, Default)]
struct SharedOutput {
    queue: Mutex<OutputQueue>,
    ready: Condvar,
}

/// Output lines that wait to be written.
#[derive(Debug, Default)]
struct OutputQueue {
    waiting: VecDeque<(Index, Vec<Show>)>,
    bytes: usize,
    skipped_lines: u64,
    must_stop: bool,
    has_ended: bool,
}

impl OutputThread {
    /// Starts the thread that writes the state machine's output lines.
    pub(crate) fn start(mark: ShownMark, lines: Lines) -> io::Result<Self> {
        let shared = Arc::<SharedOutput>::default();
        let thread_shared = Arc::clone(&shared);
        // Never joined: a reader that does not read must not keep a node from ending.
        notice::spawn("raft-output", move || {
            run(&thread_shared, mark, lines);
            lock(&thread_shared.queue).has_ended = true;
            thread_shared.ready.notify_all();
        })?;
        Ok(Self { shared })
    }

    /// Queues the output lines of one log entry.
    pub(crate) fn show(&self, index: Index, lines: Vec<Show>) {
        let mut queue = lock(&self.shared.queue);
        let size = lines.iter().map(counted_bytes).sum::<usize>();
        if queue.bytes + size > WAITING_BYTES_MAX {
            queue.skipped_lines += lines.len() as u64;
        } else {
            queue.bytes += size;
            queue.waiting.push_back((index, lines));
        }
        drop(queue);
        self.shared.ready.notify_all();
    }
}

impl Drop for OutputThread {
    /// Lets the thread write the waiting lines, for a limited time.
    fn drop(&mut self) {
        let mut queue = lock(&self.shared.queue);
        queue.must_stop = true;
        self.shared.ready.notify_all();
        let waited = self
            .shared
            .ready
            .wait_timeout_while(queue, LAST_LINES_TIMEOUT, |queue| !queue.has_ended);
        // The next process that opens the directory shows the lines that still wait.
        waited.unwrap_or_else(PoisonError::into_inner).0.waiting.clear();
    }
}

/// Returns the bytes that an output line counts towards the limit for waiting lines.
fn counted_bytes(show: &Show) -> usize {
    match show {
        Show::Text(text) => text.len() + VIEW_BYTES,
        Show::View(_) => VIEW_BYTES,
    }
}

/// Writes the queued output lines, on the output thread.
fn run(shared: &SharedOutput, mut mark: ShownMark, mut lines: Lines) {
    let mut open = true;
    loop {
        let mut queue = lock(&shared.queue);
        while queue.waiting.is_empty() && queue.skipped_lines == 0 && !queue.must_stop {
            queue = shared.ready.wait(queue).unwrap_or_else(PoisonError::into_inner);
        }

        let Some((index, shows)) = queue.waiting.pop_front() else {
            if queue.skipped_lines == 0 {
                return;
            }
            let count = std::mem::take(&mut queue.skipped_lines);
            drop(queue);
            let what = format!("{count} lines were not written: the output was not read in time");
            notice::emit(&Notice::Warning(what));
            continue;
        };

        queue.bytes -= shows.iter().map(counted_bytes).sum::<usize>();
        drop(queue);
        if open {
            open = show(index, shows, &mut mark, &mut lines);
        }
    }
}

/// Writes the output lines of one log entry; returns `false` if the output is closed. The mark is
/// written first, so that after a crash at most these lines are missing, and none are repeated.
fn show(index: Index, shows: Vec<Show>, mark: &mut ShownMark, lines: &mut Lines) -> bool {
    if let Err(error) = mark.advance(index) {
        let what = format!(
            "the shown mark could not be written ({error}): lines may repeat after a restart"
        );
        notice::emit(&Notice::Warning(what));
    }
    for show in shows {
        if let Err(error) = lines(Line { index, show }) {
            let what = format!("no more lines are written: the output is closed ({error})");
            notice::emit(&Notice::Warning(what));
            return false;
        }
    }
    true
}
