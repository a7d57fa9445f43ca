//! Tracks the state of the client's connection.
//!
//! A client is connected to at most one server at a time. This module decides which endpoint to
//! connect to next, how long to back off after failures, and when to give up on a server that does
//! not respond.

use raftwright_core::{Random, Time};

/// Initial backoff between attempts, in milliseconds.
const BACKOFF_MIN: u64 = 50;
/// Maximum backoff between attempts, in milliseconds.
const BACKOFF_MAX: u64 = 1000;

/// Maximum number of times that the connect timeout doubles.
const DIAL_DOUBLINGS_MAX: u32 = 4;

/// Maximum time to wait for any message from a server, in milliseconds.
const SILENCE_MAX: u64 = 1500;

/// The state of the client's connection, and the endpoint to try next.
#[derive(Debug)]
pub(super) struct ServerLink {
    /// Number of configured endpoints.
    endpoints: usize,
    /// Index of the current endpoint, or of the next endpoint to connect to.
    at: usize,
    state: State,
    /// Number of failed connection attempts and lost connections since the last reply.
    failures: u32,
    /// How long a server may send nothing while a reply is outstanding, in milliseconds. After this
    /// time, the client closes the connection.
    pub(super) time_limit: u64,
    /// Number of pings sent so far, which is also the nonce of the latest ping.
    pings: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    /// Not connected. The next attempt may start at `dial_from`.
    Down { dial_from: Time },
    /// A connection attempt is in progress.
    Dialling { since: Time },
    /// Connected. `heard` and `pinged` are the times of the last received message and the last
    /// ping. If `leaving` is set, the client sends no new requests, and switches to the next server
    /// once all outstanding replies have arrived.
    Up { heard: Time, pinged: Time, leaving: bool },
}

/// Returns how long a server may send nothing before the client gives up on it, in milliseconds.
///
/// The limit is a third of the operation timeout, capped at [`SILENCE_MAX`]. A live server responds
/// to pings immediately, so a long operation timeout is no reason to wait longer for a dead server.
const fn silence_limit(timeout: u64) -> u64 {
    if timeout / 3 < SILENCE_MAX { timeout / 3 } else { SILENCE_MAX }
}

/// Returns the delay before the next attempt, in milliseconds. The delay doubles with each attempt
/// up to [`BACKOFF_MAX`], and half of it is random jitter.
pub(super) fn backoff(attempts: u32, random: &mut Random) -> u64 {
    let full = BACKOFF_MIN.saturating_mul(1 << attempts.min(10)).min(BACKOFF_MAX);
    full / 2 + random.below(full / 2 + 1)
}

impl ServerLink {
    pub(super) const fn new(endpoints: usize, timeout: u64) -> Self {
        Self {
            endpoints,
            at: 0,
            state: State::Down { dial_from: Time(0) },
            failures: 0,
            time_limit: silence_limit(timeout),
            pings: 0,
        }
    }

    pub(super) const fn endpoint(&self) -> usize {
        self.at
    }

    pub(super) const fn is_up(&self) -> bool {
        matches!(self.state, State::Up { .. })
    }

    pub(super) const fn takes_requests(&self) -> bool {
        matches!(self.state, State::Up { leaving: false, .. })
    }

    pub(super) const fn is_leaving(&self) -> bool {
        matches!(self.state, State::Up { leaving: true, .. })
    }

    /// Returns the next time at which a connection attempt, a ping or a timeout is due. `asking` is
    /// `true` while a reply is outstanding.
    pub(super) fn next_deadline(&self, asking: bool) -> Option<Time> {
        match self.state {
            State::Down { dial_from } => (self.endpoints > 0).then_some(dial_from),
            State::Dialling { since } => Some(since + self.dial_timeout()),
            State::Up { heard, pinged, .. } => {
                asking.then(|| (heard + self.time_limit).min(pinged + self.ping_interval()))
            }
        }
    }

    /// Starts a connection attempt if one is due, and returns the index of the endpoint to connect
    /// to.
    pub(super) fn dial(&mut self, now: Time) -> Option<usize> {
        match self.state {
            State::Down { dial_from } if dial_from <= now && self.endpoints > 0 => {
                self.state = State::Dialling { since: now };
                Some(self.at)
            }
            _ => None,
        }
    }

    pub(super) const fn up(&mut self, now: Time) {
        self.state = State::Up { heard: now, pinged: now, leaving: false };
    }

    /// Handles a failed connection attempt or a lost connection by selecting the next endpoint. The
    /// client backs off only after every endpoint has failed.
    pub(super) fn failed(&mut self, now: Time, random: &mut Random) {
        let endpoints = self.endpoints.max(1);
        self.at = (self.at + 1) % endpoints;
        self.failures += 1;
        let rounds = self.failed_rounds();
        let wait = if rounds == 0 { 0 } else { backoff(rounds - 1, random) };
        self.state = State::Down { dial_from: now + wait };
    }

    /// Returns the number of complete rounds over all endpoints that have failed since the last
    /// reply.
    fn failed_rounds(&self) -> u32 {
        self.failures / u32::try_from(self.endpoints.max(1)).unwrap_or(u32::MAX)
    }

    /// Returns the timeout for a connection attempt, in milliseconds.
    ///
    /// The timeout doubles with each failed round. If thousands of clients connect at once, their
    /// handshakes are slow, and giving up early would only add more handshakes.
    fn dial_timeout(&self) -> u64 {
        self.time_limit << self.failed_rounds().min(DIAL_DOUBLINGS_MAX)
    }

    /// Makes the client switch to the next server once all outstanding replies have arrived.
    pub(super) const fn leave_server_when_idle(&mut self) {
        if let State::Up { leaving, .. } = &mut self.state {
            *leaving = true;
        }
    }

    pub(super) fn finish_leaving_server(&mut self) {
        self.at = (self.at + 1) % self.endpoints.max(1);
        self.dial_at_once();
    }

    pub(super) const fn dial_at_once(&mut self) {
        self.state = State::Down { dial_from: Time(0) };
    }

    /// Records that the client received a message from the server.
    pub(super) const fn heard(&mut self, now: Time) {
        if let State::Up { heard, .. } = &mut self.state {
            *heard = now;
        }
    }

    /// Restarts the silence timer and the ping timer. Called before the client sends a request
    /// while no other reply is outstanding.
    pub(super) const fn start_reply_timeout(&mut self, now: Time) {
        if let State::Up { heard, pinged, .. } = &mut self.state {
            *heard = now;
            *pinged = now;
        }
    }

    /// Returns `true` if every server has failed since the client last received a reply.
    pub(super) const fn has_tried_all(&self) -> bool {
        self.failures as usize >= self.endpoints
    }

    /// Records a reply from the server, which resets the failure count.
    pub(super) const fn answered(&mut self) {
        self.failures = 0;
    }

    /// Returns `true` if the client has waited too long for a connection or for a reply.
    pub(super) fn is_silent(&self, now: Time, asking: bool) -> bool {
        match self.state {
            State::Down { .. } => false,
            State::Dialling { since } => now - since >= self.dial_timeout(),
            State::Up { heard, .. } => asking && now - heard >= self.time_limit,
        }
    }

    /// Returns the nonce for a ping if one must be sent now.
    pub(super) fn ping(&mut self, now: Time, asking: bool) -> Option<u64> {
        let interval = self.ping_interval();
        let State::Up { pinged, .. } = &mut self.state else {
            return None;
        };
        if !asking || now - *pinged < interval {
            return None;
        }
        *pinged = now;
        self.pings += 1;
        Some(self.pings)
    }

    const fn ping_interval(&self) -> u64 {
        self.time_limit / 3 + 1
    }
}
