//! The output thread, which prints the lines that the state machine produces. Printing has its own
//! thread so that a paused pager or a closed pipe never delays consensus.
//!
//! Before it prints the lines of an entry, the thread stores that entry's index in the
//! [`ShownMark`]. Entries that are applied again after a restart are therefore not printed twice.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use raftwright_core::Index;
use raftwright_log::ShownMark;
use raftwright_replica::Show;
use raftwright_replica::notice::Notice;

use crate::notice;
use crate::threads::lock;

/// Maximum bytes of lines that may be queued. Further lines are dropped and counted.
const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Approximate memory use of a queued line apart from its text, in bytes. A [`Show::View`] needs
/// nothing more, because it shares its data with the state machine.
const VIEW_BYTES: usize = 256;

/// An output line of the state machine, as passed to the application that embeds the node.
#[derive(Clone, Debug)]
pub struct Line {
    /// Index of the entry that produced the line.
    pub index: Index,
    /// The content of the line, without a trailing newline.
    pub show: Show,
}

/// A callback that receives the state machine's output lines. If it returns an error, it is not
/// called again, but the node keeps running.
pub type Lines = Box<dyn FnMut(Line) -> io::Result<()> + Send>;

/// How long a stopping node waits for its remaining lines to be printed.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// Handle to the thread that prints the state machine's output lines.
#[derive(Debug)]
pub(crate) struct OutputThread {
    shared: Arc<SharedOutput>,
}

/// State shared between the event loop and the output thread.
#[derive(Debug, Default)]
struct SharedOutput {
    queue: Mutex<OutputQueue>,
    ready: Condvar,
}

/// Output lines that are waiting to be printed.
#[derive(Debug, Default)]
struct OutputQueue {
    waiting: VecDeque<(Index, Vec<Show>)>,
    bytes: usize,
    skipped_lines: u64,
    must_stop: bool,
    has_ended: bool,
}

impl OutputThread {
    /// Starts the output thread.
    pub(crate) fn start(mark: ShownMark, lines: Lines) -> io::Result<Self> {
        let shared = Arc::<SharedOutput>::default();
        let thread_shared = Arc::clone(&shared);
        // The thread is never joined, because a blocked consumer must not keep the node from
        // stopping.
        notice::spawn("raft-output", move || {
            run(&thread_shared, mark, lines);
            lock(&thread_shared.queue).has_ended = true;
            thread_shared.ready.notify_all();
        })?;
        Ok(Self { shared })
    }

    /// Queues the output lines of one log entry, or drops them if the queue is full.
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
    /// Waits up to [`LAST_LINES_TIMEOUT`] for the queued lines to be printed.
    fn drop(&mut self) {
        let mut queue = lock(&self.shared.queue);
        queue.must_stop = true;
        self.shared.ready.notify_all();
        let waited = self
            .shared
            .ready
            .wait_timeout_while(queue, LAST_LINES_TIMEOUT, |queue| !queue.has_ended);
        // Discard the lines that are still queued. The next process that opens the data directory
        // prints them.
        waited.unwrap_or_else(PoisonError::into_inner).0.waiting.clear();
    }
}

/// Returns how many bytes a line counts toward [`WAITING_BYTES_MAX`].
fn counted_bytes(show: &Show) -> usize {
    match show {
        Show::Text(text) => text.len() + VIEW_BYTES,
        Show::View(_) => VIEW_BYTES,
    }
}

/// Runs the output thread: prints queued lines until it is told to stop.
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
            let what = format!("dropped {count} output lines because the reader was too slow");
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

/// Prints the output lines of one log entry. Returns `false` if the output is closed.
///
/// The entry's index is stored first. A crash can therefore lose the lines of this entry, but it
/// never causes a line to be repeated.
fn show(index: Index, shows: Vec<Show>, mark: &mut ShownMark, lines: &mut Lines) -> bool {
    if let Err(error) = mark.advance(index) {
        let what = format!(
            "cannot record which output lines were printed ({error}); lines may be printed again \
             after a restart"
        );
        notice::emit(&Notice::Warning(what));
    }
    for show in shows {
        if let Err(error) = lines(Line { index, show }) {
            let what = format!("the output is closed ({error}); no more lines will be printed");
            notice::emit(&Notice::Warning(what));
            return false;
        }
    }
    true
}
