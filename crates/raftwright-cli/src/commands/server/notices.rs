//! Notices of a server on standard error: those of this program, and the events of the node. One
//! thread writes them, so that a blocked standard error delays nothing else.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::thread;
use std::time::Duration;

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::errors::{HOW_TO_JOIN, Problem, add_command, init_or_join, replace_command};
use crate::local_cluster::LeaderNotice;
use crate::output::Printer;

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
    /// A program reads the notices, and gets those about the leader as data.
    has_parent: bool,
}

/// Notice to write, or a request to report that all earlier ones are written.
#[derive(Debug)]
enum QueuedNotice {
    Notice(String),
    /// Dropped once all notices before it are written.
    Flush(Sender<()>),
}

impl Notices {
    /// Starts the thread that writes the server's notices to standard error.
    pub(super) fn start(output: Printer, has_parent: bool) -> Result<Self, Problem> {
        let (queue, items) = mpsc::sync_channel(WAITING_MAX);
        let dropped = Arc::<AtomicU64>::default();
        let notices = Self { queue, dropped: Arc::clone(&dropped), has_parent };
        let write = move || write_notices(&items, &dropped, |text| output.write_note(text));
        let spawned = thread::Builder::new().name("notices".into()).spawn(write);
        spawned.map_err(|error| Problem::of_thread(&error))?;
        Ok(notices)
    }

    /// Queues a notice for standard error. Never waits: if too many are queued, this one is
    /// dropped.
    pub(super) fn note(&self, text: impl Into<String>) {
        if self.queue.try_send(QueuedNotice::Notice(text.into())).is_err() {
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
fn write_notices(items: &Receiver<QueuedNotice>, dropped: &AtomicU64, write: impl Fn(&str)) {
    let report_dropped = || {
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            write(&format!("{count} notices were dropped: standard error was blocked"));
        }
    };
    loop {
        let item = items.try_recv().or_else(|_| {
            report_dropped();
            items.recv()
        });
        match item {
            Ok(QueuedNotice::Notice(text)) => write(&text),
            Ok(QueuedNotice::Flush(written)) => {
                report_dropped();
                drop(written);
            }
            Err(_) => return,
        }
    }
}

impl Subscriber for Notices {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == "raft"
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let data = self.has_parent.then(|| serde_json::to_string(&fields.leader_notice()?).ok());
        self.note(data.flatten().unwrap_or_else(|| fields.text()));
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

/// Fields of a `tracing` event, by name.
#[derive(Default)]
struct EventFields(BTreeMap<&'static str, String>);

impl Visit for EventFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.0.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.0.insert(field.name(), format!("{value:?}"));
    }
}

impl EventFields {
    fn leader_notice(&self) -> Option<LeaderNotice> {
        let term = self.0.get("term")?.parse().ok()?;
        Some(LeaderNotice { leader: self.0.get("leader").cloned(), term, text: self.text() })
    }

    /// Returns the text of an event: its message, followed by the command or the flag that solves
    /// the problem.
    fn text(&self) -> String {
        let get = |name| self.0.get(name).map(String::as_str);
        let message = get("message").unwrap_or_default();
        if let Some(bind) = get("bind") {
            return format!("warning: {message}: --bind {bind}");
        }
        if let Some(address) = get("init") {
            return format!("{message}: {}", init_or_join(address));
        }
        if get("needs_secret").is_some() {
            return format!("{message}: {HOW_TO_JOIN}");
        }
        let Some(address) = get("address") else { return message.to_owned() };
        let member = get("member").unwrap_or("ADDRESS");
        let command = match get("replaces") {
            Some(old) => replace_command(old, address, member),
            None => add_command(address, member),
        };
        format!("{message}: {command}")
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tracing::subscriber::with_default;
    use tracing::{info, warn};

    use super::*;

    fn queue_without_writer(length: usize) -> (Notices, Receiver<QueuedNotice>) {
        let (queue, items) = mpsc::sync_channel(length);
        (Notices { queue, dropped: Arc::default(), has_parent: false }, items)
    }

    #[test]
    fn notices_name_the_command_that_helps() {
        let (notices, items) = queue_without_writer(8);
        with_default(notices, || {
            info!(target: "raft", "listening at {}", ":9990");
            info!(target: "another", "not for the operator");
            warn!(target: "raft", bind = "0.0.0.0:9990", "b:9990 cannot reach this server");
            let (address, member) = (":9993", Some(":9990"));
            warn!(target: "raft", replaces = None::<&str>, address, member, "waiting to be added");
            warn!(target: "raft", replaces = Some("n3"), address, member, "it has no data");
            warn!(target: "raft", address, "removed");
        });
        let texts: Vec<String> = items
            .iter()
            .map(|item| match item {
                QueuedNotice::Notice(text) => text,
                QueuedNotice::Flush(_) => "flush".into(),
            })
            .collect();
        assert_eq!(
            texts,
            [
                "listening at :9990",
                "warning: b:9990 cannot reach this server: --bind 0.0.0.0:9990",
                "waiting to be added: raft -C addserver -m ':9993' -S ':9990'",
                "it has no data: raft member replace 'n3' ':9993' --endpoints ':9990'",
                "removed: raft -C addserver -m ':9993' -S 'ADDRESS'",
            ]
        );
    }

    #[test]
    fn a_full_queue_drops_notices_and_reports_their_number() {
        let (notices, items) = queue_without_writer(1);
        ["one", "two", "three"].into_iter().for_each(|text| notices.note(text));
        notices.flush();
        let dropped = Arc::clone(&notices.dropped);
        drop(notices);
        let written = RefCell::new(Vec::new());
        write_notices(&items, &dropped, |text| written.borrow_mut().push(text.to_owned()));
        let report = "2 notices were dropped: standard error was blocked";
        assert_eq!(written.into_inner(), ["one", report]);
    }
}
