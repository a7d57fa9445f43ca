//! Closes connections when the memory for clients runs out, and reports who is responsible.
//!
//! Connections are ranked by the bytes that they hold, times how long the server has been waiting for
//! their client. For example, a client that has left 1 MiB unread for 3 s is closed before one that
//! holds 100 MiB and keeps reading.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftwright_protocol::report::host::{ClientMemory, EVICTION_WINDOW_MS, Host, WINDOW_MS};
use raftwright_replica::notice::Notice;
use tokio::time::Instant;

use super::{Account, Budget};
use crate::notice;
use crate::threads::lock;

/// How often the first waiting call checks the counter. Polling keeps the release of memory free of
/// locks and wake-ups.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A client has stalled if it makes no progress for this many milliseconds.
const STALLED_MS: u64 = 3000;

/// A client has also stalled if one of its responses does not move for this many milliseconds. This
/// is longer, because the streams of a slow connection take turns.
pub(super) const PAUSED_MS_MAX: u64 = 30_000;

/// A shorter wait is not reported, and a report is not renewed more often.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The connections that an eviction may close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Victims {
    /// Those whose clients have stalled.
    Stalled,
    /// Those whose clients have not authenticated.
    Unauthenticated,
    /// Those that hold the most without progress, even if none has stalled yet.
    Largest,
}

/// What the server has recently done for lack of memory.
#[derive(Debug, Default)]
pub(super) struct Pressure {
    /// When the connections were last ranked, for each kind of [`Victims`].
    ranked: [Option<Instant>; 3],
    wait: Report,
    rejection: Report,
    eviction: Report,
    evictions: u64,
}

/// The time of an event, and the client that held the most memory then.
#[derive(Debug, Default)]
struct Report(Option<(Instant, ClientMemory)>);

impl Report {
    fn is_due(&self) -> bool {
        self.0.as_ref().is_none_or(|(at, _)| at.elapsed() >= REPORT_INTERVAL)
    }

    fn within(&self, ms: u64) -> Option<ClientMemory> {
        let (at, memory) = self.0.as_ref()?;
        (at.elapsed() < Duration::from_millis(ms)).then(|| memory.clone())
    }
}

impl Budget {
    pub(super) fn describe_pressure(&self, host: &mut Host) {
        let pressure = lock(&self.pressure);
        host.memory_waits = pressure.wait.within(WINDOW_MS);
        host.memory_rejections = pressure.rejection.within(WINDOW_MS);
        host.evictions = pressure.eviction.within(EVICTION_WINDOW_MS);
    }

    /// Returns how many connections have been closed for lack of memory.
    #[must_use]
    pub fn evictions(&self) -> u64 {
        lock(&self.pressure).evictions
    }

    /// Closes connections until a sixteenth of the working memory is about to be released.
    pub(super) fn evict(&self, kind: Victims) {
        let pressure = &mut *lock(&self.pressure);
        let ranked = &mut pressure.ranked[kind as usize];
        if ranked.is_some_and(|at| at.elapsed() < POLL_INTERVAL) {
            return;
        }

        let now = self.now_ms();
        let (closing, mut open): (Vec<_>, Vec<_>) =
            self.accounts().into_iter().partition(|account| account.is_evicted());
        let has_stalled = |it: &Account| {
            it.awaits_client() && it.idle_ms(now) >= STALLED_MS
                || it.paused_ms(now) >= PAUSED_MS_MAX
        };
        match kind {
            Victims::Stalled => open.retain(|it| has_stalled(it)),
            Victims::Unauthenticated => open.retain(|it| !it.is_authenticated()),
            Victims::Largest => {}
        }
        let is_flood = self.is_flooded();
        open.sort_by_cached_key(|it| {
            // These go first, or many small connections could push out a large, healthy one.
            let is_first = has_stalled(it) || is_flood && !it.is_authenticated();
            let is_waiting = is_first || it.awaits_client() || it.awaits_memory();
            let ms = if is_waiting { it.idle_ms(now) } else { 0 };
            Reverse((is_first, it.bytes() as u64 * ms.clamp(10, STALLED_MS)))
        });

        let step = self.working_bytes() / 16;
        let wanted = if kind == Victims::Unauthenticated {
            let excess = self.bytes().saturating_sub(self.mark(2, 3));
            (step + excess).min(self.anonymous_bytes().saturating_sub(step))
        } else {
            step + self.bytes().saturating_sub(self.bytes_max)
        };
        let mut released: usize = closing.iter().map(|account| account.bytes()).sum();
        let mut victims = Vec::new();
        for account in open {
            if released >= wanted {
                break;
            }
            released += account.bytes();
            victims.push(account);
        }
        *ranked = Some(Instant::now());

        if !victims.is_empty() && pressure.eviction.is_due() {
            let memory = self.largest_client(&victims);
            let text = format!("closing connections for lack of client memory: {memory}");
            notice::emit(&Notice::Warning(text));
            pressure.eviction.0 = Some((Instant::now(), memory));
        }
        pressure.evictions += victims.len() as u64;
        for account in victims {
            account.evict();
        }
    }

    /// Notes that a call has been waiting for memory since it `arrived`.
    pub fn note_wait(&self, arrived: Instant) {
        if arrived.elapsed() >= REPORT_INTERVAL {
            self.renew(&mut lock(&self.pressure).wait);
        }
    }

    pub(super) fn note_rejection(&self) {
        self.renew(&mut lock(&self.pressure).rejection);
    }

    fn renew(&self, report: &mut Report) {
        if report.is_due() {
            report.0 = Some((Instant::now(), self.largest_client(&self.accounts())));
        }
    }

    /// Returns the client whose connections among `accounts` hold the most.
    fn largest_client(&self, accounts: &[Arc<Account>]) -> ClientMemory {
        let mut clients = BTreeMap::<String, (u64, u64)>::new();
        for account in accounts {
            let (bytes, connections) = clients.entry(lock(&account.client).clone()).or_default();
            *bytes += account.bytes() as u64;
            *connections += 1;
        }
        let (client, (held, connections)) =
            clients.into_iter().max_by_key(|(_, usage)| *usage).unwrap_or_default();
        let (used, max) = (self.bytes() as u64, self.bytes_max as u64);
        // The connections may share values.
        ClientMemory { client, connections, held: held.min(used), used, max }
    }
}
