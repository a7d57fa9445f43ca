//! The audit log, which has one line of JSON with the [effects](super::effects) of each write, login and
//! administrative call.
//!
//! ```text
//! {"time":"2027-01-31T14:05:00.250Z","user":"alice","address":"10.0.0.5","method":"KV/Put",
//!  "keys":[{"op":"put","key":"app/a"}],"result":"ok","revision":7}
//! ```
//!
//! The serving threads queue lines, and a separate thread writes them. A response waits until its line is
//! in the file, so no acknowledged write lacks one after the process is killed. But this file must never stall
//! the cluster. While its disk is slow or hangs, responses do not wait, and lines beyond the queue's limit are
//! counted and dropped.

mod minor;

use std::io;
use std::mem;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use raftwright::Node;
use raftwright::internal::{Recorded, spawn_thread};
use raftwright_store::Store;
use serde::Serialize;
use serde_json::json;
use tokio::sync::watch;

use self::minor::MinorCalls;
use super::effects::Effects;
use super::{Source, revocation};
use crate::locked;

/// Maximum size of the lines that wait for the disk, in bytes.
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// The longest that a response waits for its line. After that, the disk counts as hanging.
const PATIENCE: Duration = Duration::from_millis(500);

/// The disk counts as slow after [`SLOW_WRITES`] writes in a row that took longer than this.
const SLOW_WRITE: Duration = Duration::from_millis(50);
const SLOW_WRITES: u32 = 3;

/// A loss is reported as a problem for this long.
const LOSS_WINDOW: Duration = Duration::from_secs(60);

/// The period of the [minor calls](minor).
const PERIOD: Duration = Duration::from_secs(10);

/// An audit log, and the thread that writes it.
#[derive(Debug)]
pub struct AuditLog {
    includes_reads: bool,
    queue: Mutex<Queue>,
    /// Notified when the queue gets its first line, when a write ends, and when the log is closed.
    changed: Condvar,
    /// The number of batches that were written, or that have failed.
    written: watch::Sender<u64>,
}

#[derive(Debug, Default)]
struct Queue {
    /// The next batch, and about its size in bytes.
    lines: Vec<Line>,
    bytes: usize,
    /// The number of batches that the thread has taken.
    taken: u64,
    minor: MinorCalls,
    /// Number of lost lines since the start, and how many of those the log itself has reported.
    lost: u64,
    lost_reported: u64,
    /// When and why the last line was lost.
    last_loss: Option<(Instant, String)>,
    /// When the write in progress began.
    writing_since: Option<Instant>,
    /// The number of slow writes in a row.
    slow_writes: u32,
    is_closed: bool,
    /// Whether the thread has written its last batch.
    has_ended: bool,
}

#[derive(Debug, Serialize)]
struct Line {
    time: String,
    user: String,
    address: String,
    #[serde(flatten)]
    effects: Effects,
    /// Set if the keys of a revoked lease have to be read.
    #[serde(skip)]
    node: Option<Node<Store>>,
}

fn time_now() -> String {
    format!("{:.3}", Timestamp::now())
}

fn push_json(bytes: &mut Vec<u8>, line: &impl Serialize) {
    serde_json::to_writer(&mut *bytes, line).expect("a line is plain data");
    bytes.push(b'\n');
}

impl Queue {
    fn lose(&mut self, lines: u64, why: String) {
        self.lost += lines;
        self.last_loss = Some((Instant::now(), why));
    }

    /// Says why responses do not wait for their lines, if they do not.
    fn delay(&self) -> Option<&'static str> {
        if self.writing_since.is_some_and(|since| since.elapsed() >= PATIENCE) {
            return Some("its disk hangs");
        }
        (self.slow_writes >= SLOW_WRITES).then_some("its disk is slow")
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
        let (queue, changed, written) = Default::default();
        let log = Arc::new(Self { includes_reads, queue, changed, written });
        let own = Arc::clone(&log);
        spawn_thread("audit", move || own.write_lines(write))?;
        Ok(log)
    }

    /// Returns `true` if a call that only reads, or else any other call, gets a line.
    pub(super) const fn includes(&self, is_read: bool) -> bool {
        self.includes_reads || !is_read
    }

    /// Queues the line of a call. Returns what its response must wait for.
    pub(crate) fn add(
        &self,
        node: &Node<Store>,
        source: &Source,
        mut effects: Effects,
        result: &str,
    ) -> Option<Recorded> {
        if !self.includes(effects.is_read) {
            return None;
        }
        let user = effects.user.take().unwrap_or_else(|| source.user.to_string());
        let users = node.users();
        let view = users.whole_view();
        let roles = || view.users.get(&user).into_iter().flat_map(|user| &user.roles);
        let permissions = || roles().filter_map(|role| view.roles.get(role)).flatten();
        let may_write = users.check(source.id, |_| false).is_ok()
            || roles().any(|role| role == raftwright_protocol::users::ROOT_ROLE)
            || permissions().any(|it| it.write);
        effects.add_proposed(&users, source.id, may_write);
        let may_use_keys = may_write || effects.has_keys() && permissions().next().is_some();
        let is_minor =
            !(effects.has_changed || may_use_keys && matches!(result, "ok" | "requested"));
        effects.revision.take_if(|_| result != "ok" && !effects.has_changed);
        effects.result = result.into();

        let node = effects.revoked.map(|_| node.clone());
        let address = source.client.address.clone();
        self.queue_line(Line { time: String::new(), user, address, effects, node }, is_minor)
    }

    fn queue_line(&self, mut line: Line, is_minor: bool) -> Option<Recorded> {
        let minor_text = is_minor.then(|| {
            line.effects.shorten();
            json!(line).to_string()
        });
        line.time = time_now();
        let mut queue = locked(&self.queue);
        match minor_text
            .map(|text| queue.minor.admit((line.user.clone(), line.address.clone()), text))
        {
            Some(false) => return None,
            Some(true) => {}
            None => queue.minor.count_other_line(),
        }
        if queue.bytes > BUFFER_BYTES_MAX {
            queue.lose(1, "its disk is too slow".into());
            return None;
        }
        let waits = !line.effects.is_read && queue.delay().is_none();
        queue.bytes += line.effects.bytes();
        queue.lines.push(line);
        if queue.lines.len() == 1 {
            self.changed.notify_all();
        }
        let (mut written, batch) = (self.written.subscribe(), queue.taken + 1);
        waits.then(|| -> Recorded {
            Box::pin(async move {
                // After the timeout, the line stays in the queue.
                let _is_written =
                    tokio::time::timeout(PATIENCE, written.wait_for(|it| *it >= batch))
                        .await
                        .is_ok();
            })
        })
    }

    fn write_lines(&self, mut write: impl FnMut(&[u8]) -> io::Result<()>) {
        let (mut period_end, mut last_revoked) = (Instant::now() + PERIOD, None);
        loop {
            let is_idle = |queue: &mut Queue| queue.lines.is_empty() && !queue.is_closed;
            let timeout = period_end.saturating_duration_since(Instant::now());
            let waited = self.changed.wait_timeout_while(locked(&self.queue), timeout, is_idle);
            let mut queue = waited.unwrap_or_else(PoisonError::into_inner).0;
            let (lines, is_closed, now) =
                (mem::take(&mut queue.lines), queue.is_closed, Instant::now());
            let mut counts = Vec::new();
            if now >= period_end || is_closed {
                (counts, period_end) = (queue.minor.end_period(is_closed), now + PERIOD);
            }
            let (count, lost) = ((lines.len() + counts.len()) as u64, queue.lost);
            let unreported = lost - queue.lost_reported;
            (queue.bytes, queue.taken, queue.writing_since) = (0, queue.taken + 1, Some(now));
            drop(queue);

            let mut bytes = Vec::new();
            for mut line in lines {
                // A lease that is granted again and revoked without keys has the same revision.
                if let (Some(node), Some((lease, revision))) = (&line.node, line.effects.revoked)
                    && last_revoked.replace((lease, revision)) != Some((lease, revision))
                {
                    let added = revocation::add_keys(node, lease, revision, &mut line.effects);
                    line.effects.keys_unknown = added.is_none();
                }
                push_json(&mut bytes, &line);
            }
            for ((user, address), count) in counts {
                push_json(
                    &mut bytes,
                    &json!({ "time": time_now(), "user": user, "address": address, "more_calls": count }),
                );
            }
            if unreported > 0 {
                push_json(&mut bytes, &json!({ "time": time_now(), "lost_lines": unreported }));
            }
            let began = Instant::now();
            let written = if bytes.is_empty() { Ok(()) } else { write(&bytes) };

            let mut queue = locked(&self.queue);
            match written {
                Ok(()) => queue.lost_reported = lost,
                Err(error) if count > 0 => queue.lose(count, error.to_string()),
                Err(_) => {}
            }
            queue.slow_writes =
                if began.elapsed() > SLOW_WRITE { queue.slow_writes + 1 } else { 0 };
            queue.writing_since = None;
            self.written.send_replace(queue.taken);
            queue.has_ended = is_closed;
            self.changed.notify_all();
            if is_closed {
                return;
            }
        }
    }

    /// Returns the number of lines that were lost since the start.
    #[must_use]
    pub fn lost_lines(&self) -> u64 {
        locked(&self.queue).lost
    }

    /// Says what is wrong and how many milliseconds ago it last was, if lines are being lost or could be.
    pub(super) fn problem(&self) -> Option<(String, u64)> {
        let queue = locked(&self.queue);
        let loss = queue.last_loss.as_ref().filter(|(at, _)| at.elapsed() < LOSS_WINDOW);
        match (loss, queue.delay()) {
            (Some((at, why)), delay) => {
                let ago_ms = if delay.is_some() { 0 } else { at.elapsed().as_millis() as u64 };
                Some((format!("{} lines were lost since the start: {why}", queue.lost), ago_ms))
            }
            (None, why) => Some((format!("{}, so a crash could lose the latest lines", why?), 0)),
        }
    }

    /// Waits up to `timeout` for the queued lines to be written, and ends the thread. Returns `false`
    /// if lines may be missing because the time ran out.
    pub fn close(&self, timeout: Duration) -> bool {
        let mut queue = locked(&self.queue);
        queue.is_closed = true;
        self.changed.notify_all();
        let waited = self.changed.wait_timeout_while(queue, timeout, |queue| !queue.has_ended);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns a log, the channel for the result of each write, and the channel with its text.
    fn start() -> (Arc<AuditLog>, mpsc::Sender<io::Result<()>>, mpsc::Receiver<String>) {
        let (results, next_result) = mpsc::channel();
        let (writes, written) = mpsc::channel();
        let write = move |bytes: &[u8]| {
            writes.send(String::from_utf8(bytes.to_vec()).unwrap()).unwrap();
            next_result.recv().unwrap()
        };
        (AuditLog::start(false, write).unwrap(), results, written)
    }

    fn add(log: &AuditLog) -> Option<Recorded> {
        let (time, user, address) = Default::default();
        let effects = Effects::new("KV/Put".into(), false);
        log.queue_line(Line { time, user, address, effects, node: None }, false)
    }

    #[tokio::test]
    async fn a_response_waits_for_its_line_until_the_disk_counts_as_hanging() {
        let (log, _results, written) = start();
        let mut recorded = add(&log).unwrap();
        assert!((&mut recorded).now_or_never().is_none());
        written.recv_timeout(TIMEOUT).unwrap();
        recorded.await;
        while let Some(recorded) = add(&log) {
            recorded.await;
        }
        assert!(log.problem().unwrap().0.contains("its disk hangs"));
    }

    #[test]
    fn a_hanging_disk_costs_lines_and_each_loss_is_reported() {
        let (log, results, written) = start();
        add(&log);
        assert_eq!(written.recv_timeout(TIMEOUT).unwrap().lines().count(), 1);
        (0..40_000).for_each(|_| drop(add(&log)));
        assert!(log.problem().unwrap().0.contains("too slow"));

        results.send(Err(io::ErrorKind::StorageFull.into())).unwrap();
        results.send(Ok(())).unwrap();
        assert!(log.close(TIMEOUT));
        let (text, lost) = (written.recv().unwrap(), log.lost_lines());
        assert_eq!(text.matches("KV/Put").count() as u64 + lost, 40_001);
        assert!(text.lines().last().unwrap().contains(&format!("\"lost_lines\":{lost}")));
    }
}
