//! Scheduling of client requests: which are carried out now, and which wait.
//!
//! The log is a queue, so the work in it delays all clients. A client with much work under way
//! therefore waits here; a client with little work never does. Busy clients take turns. While other
//! clients are served as well, busy clients work in rounds: they begin a bounded amount of work
//! together, and pause when it is done. This leaves most of the time to the other clients, however
//! expensive a request is. Work is counted in units: see [`ClientLimits`].

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_core::Time;
use raftwright_protocol::Request;

use crate::replica::{ClientLimits, Origin};
use crate::server::binding::ConnectionId;

/// Bytes of a request that count as one unit.
pub const UNIT_BYTES: usize = 4096;

/// Units of a status report. It counts as several requests, because all others wait while it is
/// built.
const REPORT_UNITS: u32 = 8;

/// Most units that a command counts besides its bytes. A client has only one such command under way.
const COMMAND_UNITS_MAX: u32 = 1024;

/// Units of a command whose cost is unknown, if its client is not busy. Two of them leave it so.
const GUESSED_UNITS: u32 = 31;

/// Milliseconds for which a client still counts as busy after it had much work under way.
const BUSY_FOR: u64 = 1000;

/// Milliseconds within which a client with little work is expected to send another request.
const LIGHT_FOR: u64 = 100;

/// Length of the pause after a round, as a multiple of the round's duration. By measurement: a
/// client that waits for each of its writes keeps half of its speed beside one that has 128 writes
/// of 1 MB under way, or 1,000 small gRPC calls, whose decoding takes time outside of the round.
const RESTS: u64 = 7;

/// Longest duration of a round in milliseconds. Some requests take long, such as a change of
/// members.
const ROUND_MAX: u64 = 1000;

/// Size in bytes below which a forwarded command is copied if it waits. Without a copy it would
/// keep the whole read buffer in memory.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Units by size of all forwarded requests that wait: 64 MiB. The limits of a follower do not bound them, because it
/// forgets the requests of a client that leaves.
const FORWARDED_UNITS_MAX: u64 = 16 * 1024;

/// Key of a client: its connection, and its number there if another member forwards its requests.
pub(super) type ClientKey = (ConnectionId, u64);

/// Requests whose turn has come.
pub(super) type Begun = Vec<(Origin, Request)>;

/// Requests of one client that are in progress or wait, and the units of work that they cost.
#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    /// Units under way.
    under_way: u64,
    /// Requests that wait for their turn, and their units.
    waiting: VecDeque<(Origin, Request)>,
    waiting_units: u64,
    /// The client has much work under way, or had a moment ago.
    is_busy: bool,
    busy_until: Time,
    /// The client is in the queue.
    pub(super) is_queued: bool,
}

/// Decides which of a member's busy clients is served next, so that one client cannot delay the
/// others.
#[derive(Debug, Default)]
pub(super) struct ClientScheduler {
    limits: ClientLimits,
    /// Units under way, of all clients.
    all: u64,
    /// Units under way, of busy clients.
    busy: u64,
    /// Current round of busy clients; `None` if there is none, or if only busy clients are served.
    round: Option<WorkRound>,
    /// End of the pause of busy clients.
    rest_until: Option<Time>,
    /// Time until which clients that are not busy are expected to send another request.
    light_until: Time,
    /// Last client that sent a request while it was not busy, and the value of `light_until`
    /// without it.
    light: Option<ClientKey>,
    others_until: Time,
    /// Clients whose requests wait, in the order of their turns.
    queue: VecDeque<ClientKey>,
    /// Units by size of the forwarded requests that wait.
    forwarded: u64,
}

/// Units of work that busy clients began in the current round, and those of earlier rounds that are
/// still under way.
#[derive(Debug)]
struct WorkRound {
    began: Time,
    /// Units begun in this round.
    taken: u64,
    /// Units of earlier rounds that are still under way.
    older: u64,
}

/// Returns the cost of a client's request in units of work, which grows with its size.
pub(super) fn request_cost(request: &Request) -> u32 {
    match request {
        Request::Write { command: bytes, .. } | Request::Read { query: bytes, .. } => {
            u32::try_from(1 + bytes.len() / UNIT_BYTES).unwrap_or(u32::MAX)
        }
        Request::Report(_) => REPORT_UNITS,
        _ => 1,
    }
}

fn forwarded_units(origin: &Origin, request: &Request) -> u64 {
    if origin.forwarded { request_cost(request).into() } else { 0 }
}

impl ClientAccount {
    /// Returns the units for a command of this client, given the state machine's estimate. There is none while it
    /// works, perhaps on a costly command of this client.
    pub(super) fn command_units(&self, estimate: Option<u32>) -> u32 {
        let guess = if self.is_busy { COMMAND_UNITS_MAX } else { GUESSED_UNITS };
        estimate.unwrap_or(guess).min(COMMAND_UNITS_MAX)
    }

    /// Keeps a client's request until its turn comes.
    pub(super) fn keep_for_later_turn(&mut self, origin: Origin, mut request: Request) {
        if let Request::Write { command, .. } = &mut request
            && origin.forwarded
            && command.len() < COPIED_BYTES_MAX
        {
            *command = Bytes::copy_from_slice(command);
        }
        self.waiting_units += u64::from(origin.units);
        self.waiting.push_back((origin, request));
    }

    /// Drops a request if it waits.
    pub(super) fn withdraw(&mut self, request: u64) {
        let place = self.waiting.iter().position(|(origin, _)| origin.request == request);
        if let Some((origin, _)) = place.and_then(|place| self.waiting.remove(place)) {
            self.waiting_units -= u64::from(origin.units);
        }
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.under_way == 0 && self.waiting.is_empty()
    }

    /// Returns `true` if requests of this client wait for their turn.
    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }
}

impl ClientScheduler {
    pub(super) fn new(limits: ClientLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Takes a client's request, and carries it out at once if it need not wait. Returns `false` if it would have to
    /// wait, and there is no room for that.
    pub(super) fn ask(
        &mut self,
        now: Time,
        account: &mut ClientAccount,
        origin: Origin,
        request: Request,
        begun: &mut Begun,
    ) -> bool {
        let client = (ConnectionId(origin.connection), origin.client);
        self.update_busy(now, account, origin.units);
        if !account.is_busy && !matches!(request, Request::Report(_)) {
            if self.is_busy_alone(now) {
                // All work that is under way becomes the first round.
                let (taken, older) = (self.busy, 0);
                self.round = (taken > 0).then_some(WorkRound { began: now, taken, older });
            }
            if self.light != Some(client) {
                (self.light, self.others_until) = (Some(client), self.light_until);
            }
            self.light_until = now + LIGHT_FOR;
        } else if self.light == Some(client) {
            // The client turned out to be busy.
            (self.light, self.light_until) = (None, self.others_until);
        }
        // A client that fills the common limit must not keep the others out of the queue.
        let forwarded_max = FORWARDED_UNITS_MAX * if account.has_waiting() { 1 } else { 2 };
        if !account.has_waiting() && self.has_room(now, account) {
            self.add_started_work(now, account, origin);
            begun.push((origin, request));
        } else if origin.forwarded && self.forwarded >= forwarded_max {
            return false;
        } else {
            self.forwarded += forwarded_units(&origin, &request);
            account.keep_for_later_turn(origin, request);
            self.queue_client(client, account);
        }
        true
    }

    /// Carries out as many waiting requests of a client as its turn allows.
    pub(super) fn take_turn(
        &mut self,
        now: Time,
        client: ClientKey,
        account: &mut ClientAccount,
        begun: &mut Begun,
    ) {
        self.update_busy(now, account, 0);
        let end = account.under_way + self.limits.light_max;
        while account.under_way < end
            && self.has_room(now, account)
            && let Some((origin, request)) = account.waiting.pop_front()
        {
            account.waiting_units -= u64::from(origin.units);
            self.forwarded -= forwarded_units(&origin, &request);
            self.add_started_work(now, account, origin);
            begun.push((origin, request));
        }
        if account.has_waiting() {
            self.queue_client(client, account);
        }
    }

    /// Takes the client whose turn is next from the queue, if there is room for its work.
    pub(super) fn next(&mut self, now: Time) -> Option<ClientKey> {
        if self.busy_may_begin(now) { self.queue.pop_front() } else { None }
    }

    /// Returns the time at which waiting clients may continue, if not earlier because of an answer.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let round_ends = self.round.as_ref().map(|round| round.began + ROUND_MAX);
        // The pause also ends when the other clients are silent.
        let rest_ends = self.rest_until.map(|until| match self.all == self.busy {
            true => until.min(self.light_until),
            false => until,
        });
        rest_ends.or(round_ends).filter(|_| !self.queue.is_empty())
    }

    /// Returns the number of clients that wait for a turn.
    pub(super) fn count(&self) -> usize {
        self.queue.len()
    }

    /// Records that a client's request was answered. The last answer of a round ends the round.
    pub(super) fn answered(&mut self, now: Time, account: &mut ClientAccount, origin: Origin) {
        let units = u64::from(origin.units).min(account.under_way);
        account.under_way -= units;
        self.all -= units;
        if account.is_busy {
            self.busy -= units;
        }
        if let Some(round) = self.round.take_if(|round| self.busy <= round.older) {
            // Time is counted in whole milliseconds, so the duration is rounded up.
            let rest = RESTS * (now - round.began + 1);
            // A large request exceeds its round, and costs more outside of it: up to twice the pause.
            let usual = self.limits.busy_max.max(1);
            self.rest_until = Some(now + rest * round.taken.clamp(usual, 2 * usual) / usual);
        }
    }

    /// Stops counting a client as busy, until its next request.
    pub(super) fn stop_counting_as_busy(&mut self, account: &mut ClientAccount) {
        if std::mem::take(&mut account.is_busy) {
            self.busy -= account.under_way;
        }
    }

    /// Drops all requests of this client.
    pub(super) fn drop_account(&mut self, account: &mut ClientAccount) {
        self.stop_counting_as_busy(account);
        self.all -= account.under_way;
        for (origin, request) in &account.waiting {
            self.forwarded -= forwarded_units(origin, request);
        }
        *account = ClientAccount::default();
    }

    /// Adds a client to the queue of those that wait for a turn.
    fn queue_client(&mut self, client: ClientKey, account: &mut ClientAccount) {
        if !std::mem::replace(&mut account.is_queued, true) {
            self.queue.push_back(client);
        }
    }

    /// Counts the work of a client's request that begins now.
    fn add_started_work(&mut self, now: Time, account: &mut ClientAccount, origin: Origin) {
        let units = u64::from(origin.units);
        if account.is_busy {
            self.add_busy(now, units);
        }
        account.under_way += units;
        self.all += units;
    }

    /// Decides whether a client is busy if it asks for `more` units.
    fn update_busy(&mut self, now: Time, account: &mut ClientAccount, more: u32) {
        let units = account.under_way + account.waiting_units + u64::from(more);
        // Many clients with little work each add up to much.
        let is_full = self.all > self.limits.client_max;
        let light_max = if is_full { self.limits.light_max / 8 } else { self.limits.light_max };
        if units > light_max {
            account.busy_until = now + BUSY_FOR;
        }
        let is_busy = now < account.busy_until;
        if is_busy && !account.is_busy {
            account.is_busy = true;
            self.add_busy(now, account.under_way);
        } else if !is_busy {
            self.stop_counting_as_busy(account);
        }
    }

    /// Counts more units of busy clients as under way.
    fn add_busy(&mut self, now: Time, units: u64) {
        if units > 0 && !self.is_busy_alone(now) {
            let new = WorkRound { began: now, taken: 0, older: self.busy };
            self.round.get_or_insert(new).taken += units;
        }
        self.busy += units;
    }

    /// Returns `true` if only busy clients are served, and were a moment ago.
    fn is_busy_alone(&self, now: Time) -> bool {
        // A slow answer to a client with little under way must not make room for the others.
        self.light_until <= now && self.all == self.busy
    }

    /// Returns `true` if busy clients may begin more work now.
    fn busy_may_begin(&mut self, now: Time) -> bool {
        if self.is_busy_alone(now) {
            (self.round, self.rest_until) = (None, None);
            return self.busy < self.limits.busy_alone_max;
        }
        self.rest_until.take_if(|until| *until <= now);
        let busy = self.busy;
        self.round.take_if(|round| round.began + ROUND_MAX <= now || busy <= round.older);
        let is_full = self.round.as_ref().is_some_and(|round| round.taken >= self.limits.busy_max);
        self.rest_until.is_none() && !is_full
    }

    /// Returns `true` if there is room for more work of this client now.
    fn has_room(&mut self, now: Time, account: &ClientAccount) -> bool {
        let is_below = account.under_way < self.limits.client_max;
        is_below && (!account.is_busy || self.busy_may_begin(now))
    }
}
