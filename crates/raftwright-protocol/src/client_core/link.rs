//! The client's only connection: the endpoint to dial, the time of the next dial, and detection of
//! servers that do not respond.

use raftwright_core::{Random, Time};

/// First pause between attempts, in milliseconds.
const BACKOFF_MIN: u64 = 50;
/// Longest pause between attempts, in milliseconds.
const BACKOFF_MAX: u64 = 1000;

/// Number of times that the timeout for a dial doubles, at most.
const DIAL_DOUBLINGS_MAX: u32 = 4;

/// Upper limit for the time without any message from a server, in milliseconds.
const SILENCE_MAX: u64 = 1500;

/// The client's connection to one server at a time, and its choice of the next server.
#[derive(Debug)]
pub(super) struct ServerLink {
    endpoints: usize,
    /// Position of the endpoint in use, or of the next one to dial.
    at: usize,
    state: State,
    /// Number of failed dials and lost connections since the last reply.
    failures: u32,
    /// Milliseconds without any message after which a server is given up while a reply is
    /// outstanding.
    time_limit: u64,
    pings: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Down { dial_from: Time },
    Dialling { since: Time },
    Up { heard: Time, pinged: Time, leaving: bool },
}

/// Returns the time in milliseconds after which the client gives up a server that sends nothing. A
/// live server answers pings at once, so a long timeout is no reason to wait longer for a dead one.
const fn silence_limit(timeout: u64) -> u64 {
    if timeout / 3 < SILENCE_MAX { timeout / 3 } else { SILENCE_MAX }
}

/// Returns the pause in milliseconds before the client's next attempt. It doubles with each attempt
/// up to a limit; half of it is random.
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

    /// Returns the next time at which the client's connection needs attention, such as a ping or a
    /// timeout. `asking` is `true` while a reply is outstanding.
    pub(super) fn next_deadline(&self, asking: bool) -> Option<Time> {
        match self.state {
            State::Down { dial_from } => (self.endpoints > 0).then_some(dial_from),
            State::Dialling { since } => Some(since + self.dial_timeout()),
            State::Up { heard, pinged, .. } => {
                asking.then(|| (heard + self.time_limit).min(pinged + self.ping_interval()))
            }
        }
    }

    /// Returns the server to which the client must connect, if an attempt is due.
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

    /// Handles a failed or lost connection of the client. Selects the next server, and pauses once
    /// all have failed.
    pub(super) fn failed(&mut self, now: Time, random: &mut Random) {
        let endpoints = self.endpoints.max(1);
        self.at = (self.at + 1) % endpoints;
        self.failures += 1;
        let rounds = self.failed_rounds();
        let wait = if rounds == 0 { 0 } else { backoff(rounds - 1, random) };
        self.state = State::Down { dial_from: now + wait };
    }

    /// Returns how often all servers have failed since the client last received a reply.
    fn failed_rounds(&self) -> u32 {
        self.failures / u32::try_from(self.endpoints.max(1)).unwrap_or(u32::MAX)
    }

    /// Returns the milliseconds after which a dial is given up. They double with each round: if thousands
    /// of clients connect at once, their handshakes take a while, and each new attempt costs another one.
    fn dial_timeout(&self) -> u64 {
        self.time_limit << self.failed_rounds().min(DIAL_DOUBLINGS_MAX)
    }

    /// Makes the client change to another server once all outstanding replies have arrived.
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

    /// Restarts the time limit for the server's answer when the client sends a request and no other
    /// reply is outstanding.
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

    /// Records that the server replied to the client, which ends a series of failures.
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

    /// Returns the nonce of a ping that the client must send now, if one is due.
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
