//! The queue for the server's log messages (notices), which come from this crate and from the
//! node's `tracing` events.
//!
//! A dedicated thread writes them to standard error, so a blocked standard error never stalls the
//! server. If the queue fills up, further messages are dropped and their number is logged later.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::Duration;

use raftwright_replica::notice::escaped;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::commands::server::log::{Log, LogLevel, LogLine};
use crate::errors::Problem;
use crate::host::machine::spawn_thread;

/// The capacity of the queue. Messages that do not fit are counted and dropped.
const WAITING_MAX: usize = 1024;

/// How long to wait for the last messages to be written at exit. Standard error may be blocked.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The sending side of the log queue. It is also the `tracing` subscriber that receives the node's
/// events.
#[derive(Clone, Debug)]
pub(super) struct Notices {
    queue: SyncSender<QueuedNotice>,
    dropped: Arc<AtomicU64>,
    level: LogLevel,
}

/// An item in the queue: a line to write, or a flush request.
#[derive(Debug)]
enum QueuedNotice {
    Notice(LogLine),
    /// The writer thread drops the sender once all earlier lines are written.
    Flush(Sender<()>),
}

impl Notices {
    /// Starts the thread that writes the server's notices to standard error.
    pub(super) fn start(log: Log) -> Result<Self, Problem> {
        let (queue, items) = mpsc::sync_channel(WAITING_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let notices = Self { queue, dropped: Arc::clone(&dropped), level: log.level };
        spawn_thread("notices", move || write_notices(&items, &dropped, |line| log.write(line)))?;
        Ok(notices)
    }

    /// Queues a message. Its level is `warn` if it starts with `warning: `, and `info` otherwise.
    pub(super) fn note(&self, text: impl AsRef<str>) {
        let text = text.as_ref();
        let (level, message) = match text.strip_prefix("warning: ") {
            Some(warning) => (LogLevel::Warn, warning),
            None => (LogLevel::Info, text),
        };
        if level >= self.level {
            self.enqueue(LogLine::new(level, message));
        }
    }

    /// Queues a line that the state machine has printed at the log index `index`.
    pub(super) fn output_line(&self, index: u64, text: &str) {
        if LogLevel::Info >= self.level {
            let mut line = LogLine::new(LogLevel::Info, text);
            line.fields.insert("index", index.into());
            self.enqueue(line);
        }
    }

    /// Queues a line without blocking. If the queue is full, the line is dropped.
    fn enqueue(&self, line: LogLine) {
        if self.queue.try_send(QueuedNotice::Notice(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to [`FLUSH_TIMEOUT`] for the queued messages to be written. Returns immediately if
    /// the queue is full, because that means that standard error is blocked.
    pub(super) fn flush(&self) {
        let (written, wait) = mpsc::channel::<()>();
        if self.queue.try_send(QueuedNotice::Flush(written)).is_ok() {
            let _written_or_late = wait.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Passes each queued line to `write`. Whenever the queue becomes empty or is flushed, also reports
/// how many lines were dropped. Returns when the last [`Notices`] has been dropped.
fn write_notices(items: &Receiver<QueuedNotice>, dropped: &AtomicU64, write: impl Fn(LogLine)) {
    let report_dropped = || {
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let text = format!("dropped {count} log messages because standard error was blocked");
            write(LogLine::new(LogLevel::Error, &text));
        }
    };
    loop {
        let item = items.try_recv().or_else(|_| {
            report_dropped();
            items.recv()
        });
        match item {
            Ok(QueuedNotice::Notice(line)) => write(line),
            Ok(QueuedNotice::Flush(written)) => {
                report_dropped();
                drop(written);
            }
            // All senders are gone.
            Err(_) => return,
        }
    }
}

fn level_of(metadata: &Metadata<'_>) -> LogLevel {
    match *metadata.level() {
        Level::ERROR => LogLevel::Error,
        Level::WARN => LogLevel::Warn,
        Level::INFO => LogLevel::Info,
        _ => LogLevel::Debug,
    }
}

impl Subscriber for Notices {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == "raft" && level_of(metadata) >= self.level
    }

    /// Without this, each of the hundreds of trace points that a request passes in `h2` costs a call.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if self.level == LogLevel::Debug { LevelFilter::DEBUG } else { LevelFilter::INFO })
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = LogLine::new(level_of(event.metadata()), "");
        event.record(&mut line);
        let message = line.fields.remove("message").unwrap_or_default();
        line.msg = escaped(message.as_str().unwrap_or_default()).into_owned();
        self.enqueue(line);
    }

    // `enabled` rejects all spans, so the span methods do nothing.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Collects the fields of a `tracing` event.
impl Visit for LogLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.insert(field.name(), value.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.fields.insert(field.name(), format!("{value:?}").into());
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tracing::subscriber::with_default;
    use tracing::{debug, info, warn};

    use super::*;
    use crate::commands::server::log::LogFormat;

    /// Runs `act` on a queue with capacity `length`, and returns the resulting log lines without
    /// their timestamps.
    fn lines_after(length: usize, act: impl FnOnce(Notices)) -> Vec<String> {
        let log = Log {
            level: LogLevel::Info,
            format: Some(LogFormat::Text),
            has_classic_time: false,
            route: crate::Route::default(),
            outputs: Vec::new(),
            files: Arc::default(),
        };
        let (queue, items) = mpsc::sync_channel(length);
        let dropped = Arc::<AtomicU64>::default();
        let lines = RefCell::new(Vec::new());
        act(Notices { queue, dropped: Arc::clone(&dropped), level: log.level });
        write_notices(&items, &dropped, |line| {
            lines.borrow_mut().push(log.render(line).split_once(' ').expect("a time").1.to_owned());
        });
        lines.into_inner()
    }

    #[test]
    fn a_remedy_is_expanded_into_a_command() {
        let emit = || {
            info!(target: "raft", term = 2_u64, "listening at {}", ":9990\n");
            info!(target: "another", "not for the operator");
            debug!(target: "raft", "below the level");
            warn!(target: "raft", remedy = "bind", server = "0.0.0.0:9990", "b:9990 cannot reach this server");
            warn!(target: "raft", remedy = "add_member", server = ":9993", contact = ":9990", "it waits");
        };
        assert_eq!(
            lines_after(8, |notices| with_default(notices, emit)),
            [
                "info: listening at :9990\\n",
                "warning: b:9990 cannot reach this server: --bind 0.0.0.0:9990",
                "warning: it waits: raft -C addserver -m ':9993' -S ':9990'",
            ]
        );
    }

    #[test]
    fn a_full_queue_drops_notices_and_reports_their_number() {
        let lines = lines_after(1, |notices| {
            for text in ["warning: one", "two", "three"] {
                notices.note(text);
            }
            notices.flush();
        });
        let report = "error: dropped 2 log messages because standard error was blocked";
        assert_eq!(lines, ["warning: one", report]);
    }
}
