//! The audit log, which has one line of JSON for each write, login and administrative call.
//!
//! ```text
//! {"time":"2027-01-31T14:05:00.250Z","user":"alice","address":"10.0.0.5","method":"KV/Put",
//!  "keys":[{"op":"put","key":"app/a"}],"result":"ok","revision":7}
//! ```
//!
//! A line is built only from the fields that `grpc.rs` and `native.rs` select, so no value and no
//! password can reach it. The serving threads append lines to a buffer, and a separate thread writes
//! them. If that thread cannot keep up, lines are counted and dropped, because a call must never wait
//! for the audit log's disk.

mod grpc;
mod native;

use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use raftwright::internal::spawn_thread;
use raftwright_handlers::client_name::printable;
use serde::Serialize;

use crate::locked;

/// Maximum size of the lines that wait for the disk, in bytes.
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// The thread collects lines for this long, so that a busy server needs few writes and wake-ups.
const COLLECT_TIME: Duration = Duration::from_millis(20);

/// A key or a name is cut off after this many bytes.
const KEY_BYTES_MAX: usize = 1024;

/// A line lists about this many bytes of keys, and counts the others. The limit applies separately to
/// the reads, and to the writes of each branch, so that what changes nothing cannot hide a write.
const KEYS_BYTES_MAX: usize = 16 << 10;

/// About the size of a key's entry in a line, without the key.
const KEY_OVERHEAD: usize = 24;

/// A loss is reported as a problem for this long.
const LOSS_WINDOW: Duration = Duration::from_secs(60);

/// A write that takes longer than this is reported as a problem.
const HANG_TIME: Duration = Duration::from_secs(5);

/// An audit log, and the thread that writes it.
#[derive(Debug)]
pub struct AuditLog {
    includes_reads: bool,
    queue: Mutex<Queue>,
    /// Notified when the queue gets its first line, when a write ends, and when the log is closed.
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    bytes: Vec<u8>,
    lines: u64,
    /// Number of lost lines since the start, and how many of those the log itself has reported.
    lost: u64,
    lost_reported: u64,
    /// When and why the last line was lost.
    last_loss: Option<(Instant, String)>,
    /// When the write in progress began.
    writing_since: Option<Instant>,
    is_closed: bool,
}

/// What a line says about a call, apart from its time and its client.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Event {
    method: String,
    /// The user, role, member or lease that the call is about.
    #[serde(skip_serializing_if = "String::is_empty")]
    target: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<KeyUse>,
    /// The sizes of the entries in `keys`: the writes of the two branches, and the reads.
    #[serde(skip)]
    key_bytes: [usize; 3],
    /// Number of keys that did not fit.
    #[serde(skip_serializing_if = "Option::is_none")]
    more_keys: Option<u64>,
    /// `ok`, `unknown` if the client has not waited for the response, or the error.
    result: String,
    /// For a transaction: whether its compares held.
    #[serde(skip_serializing_if = "Option::is_none")]
    succeeded: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
}

/// A key or a range that a request names.
#[derive(Debug, Serialize)]
struct KeyUse {
    op: &'static str,
    key: String,
    /// As etcd's `range_end`.
    #[serde(skip_serializing_if = "String::is_empty")]
    end: String,
    /// Set in a branch of a transaction that runs if the compares fail.
    #[serde(rename = "else", skip_serializing_if = "std::ops::Not::not")]
    is_else: bool,
}

#[derive(Serialize)]
struct Line<'a> {
    time: String,
    user: &'a str,
    address: &'a str,
    #[serde(flatten)]
    event: &'a Event,
}

/// Converts a key or a name to text. Backslashes are doubled, so different keys have different texts.
fn text_of(bytes: &[u8]) -> String {
    let shown = &bytes[..bytes.len().min(KEY_BYTES_MAX)];
    let mut text = String::with_capacity(shown.len());
    for (at, piece) in shown.split(|byte| *byte == b'\\').enumerate() {
        if at > 0 {
            text.push_str(r"\\");
        }
        text.push_str(&printable(piece));
    }
    if shown.len() < bytes.len() {
        text.push_str(r"\...");
    }
    text
}

fn time_now() -> String {
    format!("{:.3}", Timestamp::now())
}

impl Event {
    pub(crate) fn new(method: String) -> Self {
        Self { method, ..Self::default() }
    }

    /// Sets the result: `ok`, or the text of an error.
    pub(crate) fn set_result(&mut self, result: &str) {
        self.result = result[..result.floor_char_boundary(KEY_BYTES_MAX)].into();
    }

    fn add_key(&mut self, op: &'static str, key: &[u8], end: &[u8], is_else: bool) {
        let group = if matches!(op, "get" | "compare") { 2 } else { usize::from(is_else) };
        let bytes = &mut self.key_bytes[group];
        if *bytes < KEYS_BYTES_MAX {
            let (key, end) = (text_of(key), text_of(end));
            *bytes += KEY_OVERHEAD + key.len() + end.len();
            self.keys.push(KeyUse { op, key, end, is_else });
        } else {
            *self.more_keys.get_or_insert(0) += 1;
        }
    }
}

impl Queue {
    fn lose(&mut self, lines: u64, why: String) {
        self.lost += lines;
        self.last_loss = Some((Instant::now(), why));
    }
}

impl AuditLog {
    /// Starts the thread, which passes whole lines to `write` until the log is [closed](Self::close).
    ///
    /// # Errors
    /// Fails if the operating system cannot start another thread.
    pub fn start(
        includes_reads: bool,
        write: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let log =
            Arc::new(Self { includes_reads, queue: Mutex::default(), changed: Condvar::new() });
        let own = Arc::clone(&log);
        spawn_thread("audit", move || own.write_lines(write))?;
        Ok(log)
    }

    /// Returns `true` if a call that only reads, or else any other call, gets a line.
    pub(crate) const fn includes(&self, is_read: bool) -> bool {
        self.includes_reads || !is_read
    }

    /// Queues the line of a call that has ended. Never waits for the disk.
    pub(crate) fn add(&self, user: &str, address: &str, mut event: Event) {
        if event.result.is_empty() {
            event.result = "unknown".into();
        }
        let mut line = Vec::with_capacity(256);
        serde_json::to_writer(&mut line, &Line { time: time_now(), user, address, event: &event })
            .expect("a line is plain data");
        line.push(b'\n');

        let mut queue = locked(&self.queue);
        if queue.bytes.len() > BUFFER_BYTES_MAX {
            return queue.lose(1, "its disk is too slow".into());
        }
        queue.bytes.extend_from_slice(&line);
        queue.lines += 1;
        if queue.lines == 1 {
            self.changed.notify_all();
        }
    }

    fn write_lines(&self, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        loop {
            let is_idle = |queue: &mut Queue| queue.lines == 0 && !queue.is_closed;
            let queue = self.changed.wait_while(locked(&self.queue), is_idle);
            let queue = queue.unwrap_or_else(PoisonError::into_inner);
            let waited = self.changed.wait_timeout_while(queue, COLLECT_TIME, |it| !it.is_closed);
            let mut queue = waited.unwrap_or_else(PoisonError::into_inner).0;
            if queue.lines == 0 {
                return;
            }
            let (mut bytes, lines) = (mem::take(&mut queue.bytes), mem::take(&mut queue.lines));
            let (lost, unreported) = (queue.lost, queue.lost - queue.lost_reported);
            queue.writing_since = Some(Instant::now());
            drop(queue);

            if unreported > 0 {
                let gap = serde_json::json!({ "time": time_now(), "lost_lines": unreported });
                bytes.extend_from_slice(format!("{gap}\n").as_bytes());
            }
            let written = write(&bytes);

            let mut queue = locked(&self.queue);
            match written {
                Ok(()) => queue.lost_reported = lost,
                Err(error) => queue.lose(lines, error.to_string()),
            }
            queue.writing_since = None;
            self.changed.notify_all();
        }
    }

    /// Returns the number of lines that were lost since the start.
    #[must_use]
    pub fn lost_lines(&self) -> u64 {
        locked(&self.queue).lost
    }

    /// Says what is wrong, if lines were lost in the last minute or the disk hangs.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let queue = locked(&self.queue);
        if let Some((at, why)) = &queue.last_loss
            && at.elapsed() < LOSS_WINDOW
        {
            return Some(format!("{} lines were lost since the start: {why}", queue.lost));
        }
        let waited = queue.writing_since?.elapsed();
        (waited > HANG_TIME)
            .then(|| format!("a write has been in progress for {} s", waited.as_secs()))
    }

    /// Waits up to `timeout` for the queued lines to be written, and ends the thread. Returns `false`
    /// if lines may be missing because the time ran out.
    pub fn close(&self, timeout: Duration) -> bool {
        let mut queue = locked(&self.queue);
        queue.is_closed = true;
        self.changed.notify_all();
        let is_busy = |queue: &mut Queue| queue.lines > 0 || queue.writing_since.is_some();
        let waited = self.changed.wait_timeout_while(queue, timeout, is_busy);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn no_two_keys_have_the_same_text() {
        assert_eq!([text_of(b"a\n"), text_of(br"a\x0a")], [r"a\x0a", r"a\\x0a"]);
        assert_eq!(text_of("ä\u{2028}".as_bytes()), r"ä\xe2\x80\xa8");
        assert!(text_of(&[b'k'; 2000]).ends_with(r"k\..."));
    }

    #[test]
    fn a_line_is_bounded_and_reads_do_not_displace_writes() {
        let mut event = Event::default();
        for (op, is_else) in [("compare", false), ("put", true), ("delete", false)] {
            (0..1000).for_each(|_| event.add_key(op, &[1; 1024], &[1; 1024], is_else));
        }
        let line = serde_json::to_string(&event).unwrap();
        assert!(line.len() < 64 << 10 && line.contains("delete") && line.contains("more_keys"));
    }

    #[test]
    fn a_hanging_disk_costs_lines_but_no_time_and_each_loss_is_reported() {
        let (results, next_result) = mpsc::channel::<io::Result<()>>();
        let (writes, written) = mpsc::channel();
        let write = move |bytes: &[u8]| {
            writes.send(String::from_utf8(bytes.to_vec()).unwrap()).unwrap();
            next_result.recv().unwrap()
        };
        let log = AuditLog::start(false, write).unwrap();
        let add = || log.add(&"u".repeat(1000), "", Event::new("KV/Put".into()));
        add();
        assert_eq!(written.recv_timeout(TIMEOUT).unwrap().lines().count(), 1);
        (0..10_000).for_each(|_| add());
        assert!(log.problem().unwrap().contains("too slow"));

        results.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        results.send(Ok(())).unwrap();
        assert!(log.close(TIMEOUT));
        let (text, lost) = (written.recv().unwrap(), log.lost_lines());
        assert_eq!(text.matches("KV/Put").count() as u64 + lost, 10_001);
        assert!(text.lines().last().unwrap().contains(&format!("\"lost_lines\":{lost}")));
    }
}
