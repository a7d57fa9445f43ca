//! The fair queue, which decides which requests of clients begin now, and which wait.
//!
//! The log is a queue, so the work in it delays all clients. That work is therefore bounded: each client has a small
//! reserve, and all share the rest. Only while that rest is in use do requests wait here. They leave by deficit round
//! robin (Shreedhar and Varghese, SIGCOMM 1995). There is no clock, so the server never idles while a request waits.
//! Work is counted in units: see [`ClientLimits`].

use std::collections::VecDeque;

use bytes::Bytes;
use raftwright_protocol::Request;

use crate::replica::{ClientLimits, Origin};
use crate::server::binding::ConnectionId;

/// Bytes of a request that count as one unit.
pub const UNIT_BYTES: usize = 4096;

/// Units of a status report. It counts as several requests, because all others wait while it is
/// built.
const REPORT_UNITS: u32 = 8;

/// Size in bytes below which a forwarded command is copied if it waits. Without a copy it would
/// keep the whole read buffer in memory.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Units by size of all forwarded requests that wait: 64 MiB. The limits of a follower do not bound them, because it
/// forgets the requests of a client that leaves.
const FORWARDED_UNITS_MAX: u32 = 16 * 1024;

/// Key of a client: its connection, and its number there if another member forwards its requests.
pub(super) type ClientKey = (ConnectionId, u64);

/// Requests whose turn has come.
pub(super) type Begun = Vec<(Origin, Request)>;

/// The requests of one client.
#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    /// Units in progress.
    in_progress: u32,
    waiting: VecDeque<(Origin, Request)>,
    /// Units that its earlier turns have left unused.
    deficit: u32,
    pub(super) is_queued: bool,
}

/// The work of all clients, and the order of those that wait.
#[derive(Debug, Default)]
pub(super) struct FairQueue {
    limits: ClientLimits,
    /// Units in progress beyond the reserves of their clients.
    shared: u32,
    /// Answered requests still wait for the disk. Until it catches up, clients have only their reserves.
    pub(super) has_disk_backlog: bool,
    queue: VecDeque<ClientKey>,
    /// Units by size of the forwarded requests that wait.
    forwarded: u32,
}

fn units_by_size(request: &Request) -> u32 {
    match request {
        Request::Write { command: bytes, .. } | Request::Read { query: bytes, .. } => {
            1 + (bytes.len() / UNIT_BYTES) as u32
        }
        Request::Report(_) => REPORT_UNITS,
        _ => 1,
    }
}

fn forwarded_units(origin: &Origin, request: &Request) -> u32 {
    if origin.forwarded { units_by_size(request) } else { 0 }
}

impl ClientAccount {
    /// Keeps a client's request until its turn comes.
    pub(super) fn keep_for_later_turn(&mut self, origin: Origin, mut request: Request) {
        if let Request::Write { command, .. } = &mut request
            && origin.forwarded
            && command.len() < COPIED_BYTES_MAX
        {
            *command = Bytes::copy_from_slice(command);
        }
        self.waiting.push_back((origin, request));
    }

    /// Drops a request if it waits.
    pub(super) fn withdraw(&mut self, request: u64) {
        if let Some(place) = self.waiting.iter().position(|(origin, _)| origin.request == request) {
            self.waiting.remove(place);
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

    /// Returns the units of a request, given the state machine's estimate for its command. A busy state machine may
    /// give no estimate. The cost is then guessed from the client's other work.
    pub(super) fn cost(
        &self,
        account: &ClientAccount,
        request: &Request,
        estimate: Option<u32>,
    ) -> u32 {
        let ClientLimits { quantum, shared_max, .. } = self.limits;
        // The estimate is capped where one command uses its client's reserve and all shared units.
        let estimate_max = quantum + shared_max;
        let is_light = account.in_progress < quantum && !account.has_waiting();
        let guess = if is_light { quantum / 2 } else { shared_max / 4 };
        units_by_size(request) + estimate.unwrap_or(guess).min(estimate_max)
    }

    /// Takes a client's request, and begins it at once if it need not wait. Returns `false` if it would have to
    /// wait, and there is no room for that.
    pub(super) fn submit(
        &mut self,
        account: &mut ClientAccount,
        origin: Origin,
        request: Request,
        begun: &mut Begun,
    ) -> bool {
        let fits_reserve = account.in_progress + origin.units <= self.limits.quantum;
        let is_next = self.queue.is_empty() && self.has_room();
        // A client that fills the common limit must not keep the others out of the queue.
        let forwarded_max = FORWARDED_UNITS_MAX * if account.has_waiting() { 1 } else { 2 };
        if !account.has_waiting() && (fits_reserve || is_next) {
            self.set_in_progress(account, account.in_progress + origin.units);
            begun.push((origin, request));
        } else if origin.forwarded && self.forwarded >= forwarded_max {
            return false;
        } else {
            self.forwarded += forwarded_units(&origin, &request);
            account.keep_for_later_turn(origin, request);
            self.queue_client((ConnectionId(origin.connection), origin.client), account);
        }
        true
    }

    /// Returns `true` if [`Self::next`] has a client.
    pub(super) fn has_next(&self) -> bool {
        self.has_room() && !self.queue.is_empty()
    }

    /// Takes the client whose turn is next from the queue, if there is room for its work.
    pub(super) fn next(&mut self) -> Option<ClientKey> {
        if self.has_room() { self.queue.pop_front() } else { None }
    }

    /// Gives a client one more quantum, and begins the requests that it can pay for.
    pub(super) fn take_turn(
        &mut self,
        client: ClientKey,
        account: &mut ClientAccount,
        begun: &mut Begun,
    ) {
        let mut credit = account.deficit + self.limits.quantum;
        while let Some((origin, request)) =
            account.waiting.pop_front_if(|(origin, _)| origin.units <= credit)
        {
            credit -= origin.units;
            self.forwarded -= forwarded_units(&origin, &request);
            self.set_in_progress(account, account.in_progress + origin.units);
            begun.push((origin, request));
        }
        account.deficit = if account.has_waiting() { credit } else { 0 };
        self.queue_client(client, account);
    }

    /// Adds a client to the end of the queue, if requests of it wait.
    pub(super) fn queue_client(&mut self, client: ClientKey, account: &mut ClientAccount) {
        if account.has_waiting() && !account.is_queued {
            account.is_queued = true;
            self.queue.push_back(client);
        }
    }

    pub(super) fn handle_answer(&mut self, account: &mut ClientAccount, origin: Origin) {
        self.set_in_progress(account, account.in_progress.saturating_sub(origin.units));
    }

    /// Stops counting the work in progress of a client, because it may never end.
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
