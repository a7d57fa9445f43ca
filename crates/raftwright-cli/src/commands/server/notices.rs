//! Notices of a server on standard error: those of this program, and the events of the node. One
//! thread writes them, so that a blocked standard error delays nothing else.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::Duration;

use raftwright_server::notice::escaped;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::commands::server::log::{Log, LogLevel, LogLine};
use crate::errors::Problem;
use crate::host::machine::spawn_thread;

/// Notices that may wait to be written. Further ones are counted, but not kept.
const WAITING_MAX: usize = 1024;

/// Maximum time to write the last notices, in case standard error is blocked.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Queue of the server's messages for standard error. It is also the `tracing` subscriber that
/// receives the events of the node.
#[derive(Clone, Debug)]
pub(super) struct Notices {
    queue: SyncSender<QueuedNotice>,
    dropped: Arc<AtomicU64>,
    level: LogLevel,
}

/// Notice to write, or a request to report that all earlier ones are written.
#[derive(Debug)]
enum QueuedNotice {
    Notice(LogLine),
    /// Dropped once all notices before it are written.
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

    /// Queues a notice for standard error. Its level is `info`, unless it begins with `warning: `.
    pub(super) fn note(&self, text: impl AsRef<str>) {
        let warning = text.as_ref().strip_prefix("warning: ");
        let level = warning.map_or(LogLevel::Info, |_| LogLevel::Warn);
        if level >= self.level {
            self.enqueue(LogLine::new(level, warning.unwrap_or(text.as_ref())));
        }
    }

    /// Never waits: if too many lines are queued, this one is dropped.
    fn enqueue(&self, line: LogLine) {
        if self.queue.try_send(QueuedNotice::Notice(line)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits until all queued notices are written to standard error, for a limited time. Does not
    /// wait if the queue is full, because standard error is blocked then.
    pub(super) fn flush(&self) {
        let (written, wait) = mpsc::channel::<()>();
        if self.queue.try_send(QueuedNotice::Flush(written)).is_ok() {
            let _written_or_late = wait.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Passes the queued notices to `write`, and, once the queue is empty, the number of dropped ones.
/// Returns when the last [`Notices`] is gone.
fn write_notices(items: &Receiver<QueuedNotice>, dropped: &AtomicU64, write: impl Fn(LogLine)) {
    let report_dropped = || {
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let text = format!("{count} notices were dropped: standard error was blocked");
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

    fn event(&self, event: &Event<'_>) {
        let mut line = LogLine::new(level_of(event.metadata()), "");
        event.record(&mut line);
        let message = line.fields.remove("message").unwrap_or_default();
        line.msg = escaped(message.as_str().unwrap_or_default()).into_owned();
        self.enqueue(line);
    }

    // No span is enabled.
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

    /// Returns the lines, without their time, that a queue of this length has after `act`.
    fn lines_after(length: usize, act: impl FnOnce(Notices)) -> Vec<String> {
        let log = Log {
            level: LogLevel::Info,
            format: Some(LogFormat::Text),
            route: crate::Route::default(),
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
    fn notices_name_the_command_that_helps() {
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
                "info: listening at :9990\\n term=2",
                "warning: b:9990 cannot reach this server: --bind 0.0.0.0:9990",
                "warning: it waits: raft -C addserver -m ':9993' -S ':9990'",
            ]
        );
    }

    #[test]
    fn a_full_queue_drops_notices_and_reports_their_number() {
        let lines = lines_after(1, |notices| {
            ["warning: one", "two", "three"].into_iter().for_each(|text| notices.note(text));
            notices.flush();
        });
        let report = "error: 2 notices were dropped: standard error was blocked";
        assert_eq!(lines, ["warning: one", report]);
    }
}
