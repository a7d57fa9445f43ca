//! Fair queuing of client requests: decides which requests start now and which must wait.
//!
//! The Raft log is a FIFO queue, so a client that floods it delays every other client. This module
//! therefore limits the work in progress, measured in *units* (see [`ClientLimits`]). Each client
//! has a small *reserve* of one quantum, and all clients share a pool for work beyond their
//! reserves. Requests wait only while that pool is exhausted, and are then scheduled by deficit
//! round robin (Shreedhar and Varghese, SIGCOMM 1995). The queue uses no timers, so the server is
//! never idle while a request is waiting.
//!
//! # Example
//!
//! The quantum is 16 units, the shared pool has 2,048 units, and each request costs 1 unit.
//!
//! 1. Client A submits 3,000 requests. The first 2,064 start immediately (16 + 2,048), and the rest
//!    wait.
//! 2. Client B submits one request. It fits into B's reserve, so it starts immediately.
//! 3. Client C submits 100 requests. The first 16 fit into its reserve, and the rest wait.
//! 4. As requests complete and free up the pool, A and C alternate. Each starts 16 requests per
//!    *turn*.
//!
//! A client keeps unused credit (its *deficit*) while it has waiting requests. For example, a
//! waiting request that costs 40 units starts in the client's third turn.

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_protocol::Request;

use crate::replica::{ClientLimits, Origin};
use crate::server::ConnectionId;

/// Number of request bytes that cost one unit of work in the fair queue.
pub const UNIT_BYTES: usize = 4096;

/// Cost of a status report in units. A report costs as much as several requests, because all other
/// requests wait while it is built.
const REPORT_UNITS: u32 = 8;

/// A forwarded command smaller than this many bytes is copied when it is queued. Otherwise, the
/// small slice would keep the whole read buffer in memory.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Limit for the total size of all queued forwarded requests, in units (64 MiB). The follower's own
/// limits do not bound this size, because a follower forgets the requests of a client that
/// disconnects.
const FORWARDED_UNITS_MAX: u32 = 16 * 1024;

/// Identifies a client by its connection and its client number. The number distinguishes clients
/// that share a connection, such as those whose requests another member forwards.
pub(super) type ClientKey = (ConnectionId, u64);

/// Requests that the fair queue has released for execution.
pub(super) type StartedRequests = Vec<(Origin, Request)>;

/// One client's work in progress and queued requests.
#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    /// Units in progress.
    in_progress: u32,
    waiting: VecDeque<(Origin, Request)>,
    /// Credit in units that is left over from the client's earlier turns.
    deficit: u32,
    /// `true` if the client is in the round-robin queue.
    pub(super) is_queued: bool,
}

/// Tracks the work in progress of all clients, and the order in which waiting clients are served.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    limits: ClientLimits,
    /// Units in use from the shared pool, which covers all work beyond the clients' reserves.
    shared: u32,
    /// `true` if acknowledged requests are piling up in memory because this member's disk is
    /// behind. Until the disk catches up, clients can use only their reserves.
    pub(super) has_disk_backlog: bool,
    queue: VecDeque<ClientKey>,
    /// Total size of the queued forwarded requests, in units.
    forwarded: u32,
}

/// Returns the base cost of a request in units, without the state machine's estimate.
fn units_by_size(request: &Request) -> u32 {
    match request {
        Request::Write { command: bytes, .. } | Request::Read { query: bytes, .. } => {
            1 + (bytes.len() / UNIT_BYTES) as u32
        }
        Request::Report(_) => REPORT_UNITS,
        _ => 1,
    }
}

/// Returns the units that a queued request counts toward [`FORWARDED_UNITS_MAX`].
fn forwarded_units(origin: &Origin, request: &Request) -> u32 {
    if origin.forwarded { units_by_size(request) } else { 0 }
}

impl ClientAccount {
    /// Queues a request until the client's next turn.
    pub(super) fn keep_for_later_turn(&mut self, origin: Origin, mut request: Request) {
        if let Request::Write { command, .. } = &mut request
            && origin.forwarded
            && command.len() < COPIED_BYTES_MAX
        {
            *command = Bytes::copy_from_slice(command);
        }
        self.waiting.push_back((origin, request));
    }

    /// Drops a request if it is still queued.
    pub(super) fn withdraw(&mut self, request: u64) {
        if let Some(position) =
            self.waiting.iter().position(|(origin, _)| origin.request == request)
        {
            self.waiting.remove(position);
        }
    }

    pub(super) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_progress == 0 && !self.has_waiting()
    }
}

impl FairQueue {
    pub(super) fn new(limits: ClientLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Returns the cost of a request in units, given the state machine's estimate for its command.
    ///
    /// A busy state machine may give no estimate. The cost is then guessed: low for a client with
    /// little other work, and high otherwise.
    pub(super) fn cost(
        &self,
        account: &ClientAccount,
        request: &Request,
        estimate: Option<u32>,
    ) -> u32 {
        let ClientLimits { quantum, shared_max, .. } = self.limits;
        // Cap the estimate at the client's reserve plus the whole shared pool.
        let estimate_max = quantum + shared_max;
        let is_light = account.in_progress < quantum && !account.has_waiting();
        let guess = if is_light { quantum / 2 } else { shared_max / 4 };
        units_by_size(request) + estimate.unwrap_or(guess).min(estimate_max)
    }

    /// Starts a request immediately if possible, and otherwise queues it. Returns `false` if it is
    /// a forwarded request that would have to wait and the limit for such requests has been
    /// reached.
    pub(super) fn submit(
        &mut self,
        account: &mut ClientAccount,
        origin: Origin,
        request: Request,
        started: &mut StartedRequests,
    ) -> bool {
        let fits_reserve = account.in_progress + origin.units <= self.limits.quantum;
        let is_next = self.queue.is_empty() && self.has_room();
        // A client with no queued requests gets twice the limit, so that one client cannot lock out
        // the others by filling the queue.
        let forwarded_max = FORWARDED_UNITS_MAX * if account.has_waiting() { 1 } else { 2 };
        if !account.has_waiting() && (fits_reserve || is_next) {
            self.set_in_progress(account, account.in_progress + origin.units);
            started.push((origin, request));
        } else if origin.forwarded && self.forwarded >= forwarded_max {
            return false;
        } else {
            self.forwarded += forwarded_units(&origin, &request);
            account.keep_for_later_turn(origin, request);
            self.queue_client((ConnectionId(origin.connection), origin.client), account);
        }
        true
    }

    /// Returns `true` if [`Self::next`] would return a client.
    pub(super) fn has_next(&self) -> bool {
        self.has_room() && !self.queue.is_empty()
    }

    /// Dequeues the next client to serve, if the shared pool has capacity.
    pub(super) fn next(&mut self) -> Option<ClientKey> {
        if self.has_room() { self.queue.pop_front() } else { None }
    }

    /// Gives a client one more quantum of credit, and starts as many of its queued requests as the
    /// credit covers.
    pub(super) fn take_turn(
        &mut self,
        client: ClientKey,
        account: &mut ClientAccount,
        started: &mut StartedRequests,
    ) {
        let mut credit = account.deficit + self.limits.quantum;
        while let Some((origin, request)) =
            account.waiting.pop_front_if(|(origin, _)| origin.units <= credit)
        {
            credit -= origin.units;
            self.forwarded -= forwarded_units(&origin, &request);
            self.set_in_progress(account, account.in_progress + origin.units);
            started.push((origin, request));
        }
        account.deficit = if account.has_waiting() { credit } else { 0 };
        self.queue_client(client, account);
    }

    /// Appends a client to the round-robin queue, if it has waiting requests and is not queued
    /// already.
    pub(super) fn queue_client(&mut self, client: ClientKey, account: &mut ClientAccount) {
        if account.has_waiting() && !account.is_queued {
            account.is_queued = true;
            self.queue.push_back(client);
        }
    }

    /// Releases the units of a completed request.
    pub(super) fn handle_answer(&mut self, account: &mut ClientAccount, origin: Origin) {
        self.set_in_progress(account, account.in_progress.saturating_sub(origin.units));
    }

    /// Stops counting a client's work in progress, for use when that work may never complete.
    pub(super) fn release(&mut self, account: &mut ClientAccount) {
        self.set_in_progress(account, 0);
    }

    /// Drops all requests of this client.
    pub(super) fn drop_account(&mut self, account: &mut ClientAccount) {
        self.release(account);
        for (origin, request) in &account.waiting {
            self.forwarded -= forwarded_units(origin, request);
        }
        *account = ClientAccount::default();
    }

    fn set_in_progress(&mut self, account: &mut ClientAccount, units: u32) {
        self.shared -= account.in_progress.saturating_sub(self.limits.quantum);
        self.shared += units.saturating_sub(self.limits.quantum);
        account.in_progress = units;
    }

    const fn has_room(&self) -> bool {
        self.shared < self.limits.shared_max && !self.has_disk_backlog
    }
}
