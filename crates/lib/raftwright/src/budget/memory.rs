//! Counts the memory that clients hold, and admits their calls.
//!
//! A [`Charge`] never fails, so an admitted call finishes unless its connection is closed.
//!
//! Connections, streams and watchers hold [*lasting*](Account::charge_lasting) memory. It is no sign
//! of overload, and waiting does not release it, so it is limited by refusing new connections. The
//! rest of the budget is the *working memory*, whose use has these effects:
//!
//! ```text
//! in use   effect
//! 1/4      calls no longer use extra memory to be faster
//! 2/3      large calls wait for their turn; connections that have stalled are closed for them,
//!          and so is a flood of unauthenticated connections
//! 7/8      connections that hold more than an equal share get no new calls or watchers
//! all      the connections that hold the most without progress are closed at once
//! ```
//!
//! For example, of a budget of 448 MiB, new connections are refused from 411 MiB of lasting memory,
//! and new streams and watchers from 429 MiB. With 148 MiB of lasting memory, large calls wait once
//! calls hold 200 MiB.
//!
//! Large calls are admitted by a *dynamic threshold*, as in the shared buffer of a network switch
//! (Choudhury and Hahne, 1998): a connection gets another buffer only while its buffers take less
//! than the room that is left. For example, with 300 MiB of room, one slow client holds 150 MiB, and
//! nine hold 30 MiB each. Some room remains in both cases, so another client does not wait for them.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};

use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use super::Budget;
use super::pressure::{POLL_INTERVAL, Victims};
use crate::threads::lock;

/// A call that needs at most this many bytes never waits, because a waiting call takes as much.
pub const SMALL_CALL_BYTES: usize = 8 * 1024;

/// A connection that holds at most this many bytes is never denied a call, so that health checks,
/// diagnoses and lease renewals always get through.
const LIGHT_CONNECTION_BYTES: usize = 128 * 1024;

/// A connection that has not authenticated may exceed [`LIGHT_CONNECTION_BYTES`] up to the first
/// limit, as long as all such connections together stay below the second.
const ANONYMOUS_CONNECTION_BYTES: usize = 2 << 20;
const ANONYMOUS_BYTES: usize = 16 << 20;

/// A connection gets another stream or watcher only while its lasting memory is at most this many
/// times what is left for them. One client can therefore take 4/5, and others can still connect.
const LASTING_SHARE: usize = 4;

/// A client has made progress when it has transferred this many bytes.
const PROGRESS_BYTES: usize = 16 * 1024;

/// The memory that one connection holds, and the progress of its client.
#[derive(Debug)]
pub struct Account {
    pub(super) budget: Arc<Budget>,
    /// A value that several connections share counts for each of them.
    pub(super) usage: Usage,
    pub(super) client: Mutex<String>,
    is_authenticated: AtomicBool,
    /// What this account has added to [`Budget::anonymous_bytes`]. The lock keeps a charge from
    /// changing while the connection becomes authenticated.
    anonymous_bytes: Mutex<usize>,
    pub(super) evicted: SetOnce<()>,
    /// The number of transfers that wait for the client to read or to send.
    transfers: AtomicUsize,
    /// When the client last made progress or began to be waited for, by [`Budget::now_ms`].
    progress_ms: AtomicU64,
    /// Bytes transferred since the last progress.
    transferred: AtomicUsize,
    /// How many [partly read](Charge::note_partly_read) charges last moved at each time, by
    /// [`Budget::now_ms`].
    partly_read: Mutex<BTreeMap<u64, usize>>,
    /// A connection has one place in the server's queue, so that connections take turns.
    turn: tokio::sync::Mutex<()>,
}

/// A number of bytes in use.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) bytes: AtomicUsize,
    /// The part that is in [buffers](Account::charge_buffer).
    buffer_bytes: AtomicUsize,
    /// The part that is [lasting](Account::charge_lasting). The budget's sum leaves out
    /// unauthenticated connections, because they give way.
    lasting_bytes: AtomicUsize,
    /// How many charges refer to each shared value.
    shared: Mutex<BTreeMap<SharedValue, usize>>,
}

/// An amount of memory that counts against the budget until this value is dropped.
#[derive(Debug)]
#[must_use = "the bytes are released when the charge is dropped"]
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
    kind: Kind,
    awaits_client: bool,
    /// This charge's key in [`Account::partly_read`].
    partly_read_ms: Option<u64>,
    shared: Vec<SharedValue>,
}

/// When the memory of a charge is released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// As soon as its call proceeds.
    Buffer,
    /// When its call ends.
    Call,
    /// Possibly never.
    Lasting,
}

/// Identifies a value by its address and its length.
type SharedValue = (usize, usize);

/// The error for new work on a connection that holds much of an exhausted budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "clients hold {} of their {} MiB of memory, and this connection holds {} KiB",
    .used >> 20, .max >> 20, .held >> 10
)]
pub struct OverBudget {
    /// Whether the client has proved its identity.
    pub is_authenticated: bool,
    used: usize,
    max: usize,
    held: usize,
}

impl Usage {
    fn change(&self, from: usize, to: usize, is_buffer: bool) {
        // A negative difference wraps around, and so does the addition.
        let difference = to.wrapping_sub(from);
        self.bytes.fetch_add(difference, Relaxed);
        if is_buffer {
            self.buffer_bytes.fetch_add(difference, Relaxed);
        }
    }
}

impl Budget {
    /// Creates an account that is not tied to a connection, and is therefore never evicted.
    #[must_use]
    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Account::new(self, String::new(), true)
    }

    /// Returns how many more bytes calls may use only to be faster.
    #[must_use]
    pub fn spare_bytes(&self) -> usize {
        self.mark(1, 4).saturating_sub(self.bytes())
    }

    /// Returns `true` if only the last eighth of the working memory is left, which is for the work
    /// in progress.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.authenticated_bytes() > self.mark(7, 8)
    }

    /// Returns the lasting memory of all authenticated connections, in bytes.
    pub(super) fn lasting_bytes(&self) -> usize {
        self.usage.lasting_bytes.load(Relaxed)
    }

    /// Returns the memory of all unauthenticated connections, in bytes.
    pub(super) fn anonymous_bytes(&self) -> usize {
        self.anonymous_bytes.load(Relaxed)
    }

    fn authenticated_bytes(&self) -> usize {
        self.bytes().saturating_sub(self.anonymous_bytes())
    }

    /// Returns the number of bytes that new connections must leave to the clients that are
    /// connected: half for further streams and watchers, and half for calls. The minimum fits a few
    /// requests of etcd's largest size, and their events.
    fn reserved_bytes(&self) -> usize {
        (self.bytes_max / 12).max(24 << 20).min(self.bytes_max / 4)
    }

    /// Returns the lasting memory from which new connections are refused, in bytes.
    pub(super) fn admission_bytes(&self) -> usize {
        self.bytes_max - self.reserved_bytes()
    }

    /// Returns `true` if another client may connect, and `margin` bytes are still left.
    pub(super) fn admits_client(&self, margin: usize) -> bool {
        let (lasting, limit) = (self.lasting_bytes(), self.admission_bytes());
        // Calls may last too, for example if each client waits for a lock. The calls of a few
        // connections must not lock out new clients, though.
        let is_crowded = lasting > limit / 2 && self.authenticated_bytes() > self.mark(3, 4);
        lasting + margin < limit && !is_crowded
    }

    /// Returns the lasting memory from which new streams and watchers are refused, in bytes.
    fn lasting_bytes_max(&self) -> usize {
        self.bytes_max - self.reserved_bytes() / 2
    }

    /// Returns the size of the working memory, in bytes. Lasting memory above its limit counts as
    /// working memory in use.
    pub(super) fn working_bytes(&self) -> usize {
        self.bytes_max - self.lasting_bytes().min(self.lasting_bytes_max())
    }

    /// Returns the value of [`Self::bytes`] at which this fraction of the working memory is in use.
    pub(super) fn mark(&self, numerator: usize, denominator: usize) -> usize {
        self.bytes_max - self.working_bytes() / denominator * (denominator - numerator)
    }

    /// Returns `true` if unauthenticated connections hold more than the last eighth of the working
    /// memory. Below that, a health check or a queued login is not worth closing.
    pub(super) fn is_flooded(&self) -> bool {
        self.anonymous_bytes() > self.working_bytes() / 8
    }

    /// Returns how many more bytes clients may use before all large calls wait.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.mark(2, 3).saturating_sub(self.bytes())
    }

    /// Returns the room for further buffers, in bytes. Waiting calls may never release their
    /// memory, so buffers can always have a sixteenth of the working memory.
    fn buffer_room(&self) -> usize {
        let reserve =
            (self.working_bytes() / 16).saturating_sub(self.usage.buffer_bytes.load(Relaxed));
        self.free_bytes().max(reserve)
    }
}

impl Account {
    pub(super) fn new(budget: &Arc<Budget>, client: String, is_authenticated: bool) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            usage: Usage::default(),
            client: client.into(),
            is_authenticated: is_authenticated.into(),
            anonymous_bytes: Mutex::default(),
            evicted: SetOnce::new(),
            transfers: 0.into(),
            progress_ms: budget.now_ms().into(),
            transferred: 0.into(),
            partly_read: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the budget that this account belongs to.
    #[must_use]
    pub const fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Returns the number of bytes that this account holds.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.usage.bytes.load(Relaxed)
    }

    /// Sets the client's name in findings and log messages. The default is its IP address.
    pub fn set_client(&self, name: String) {
        *lock(&self.client) = name;
    }

    /// Returns `true` once the connection's client has proved its identity.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Acquire)
    }

    /// Counts this account's memory as that of a client. Returns `false` if it did so already.
    pub(super) fn authenticate(&self) -> bool {
        let anonymous_bytes = lock(&self.anonymous_bytes);
        if self.is_authenticated() {
            return false;
        }
        self.budget.anonymous_bytes.fetch_sub(*anonymous_bytes, Relaxed);
        self.budget.usage.lasting_bytes.fetch_add(self.usage.lasting_bytes.load(Relaxed), Relaxed);
        self.is_authenticated.store(true, Release);
        true
    }

    /// Records that a charge has changed its size.
    fn change(&self, from: usize, to: usize, kind: Kind) {
        let (budget, difference) = (&self.budget, to.wrapping_sub(from));
        self.usage.change(from, to, kind == Kind::Buffer);
        budget.usage.change(from, to, kind == Kind::Buffer);
        let lasting = if kind == Kind::Lasting { difference } else { 0 };
        if !self.is_authenticated() {
            let mut anonymous_bytes = lock(&self.anonymous_bytes);
            if !self.is_authenticated() {
                *anonymous_bytes = anonymous_bytes.wrapping_add(difference);
                budget.anonymous_bytes.fetch_add(difference, Relaxed);
                self.usage.lasting_bytes.fetch_add(lasting, Relaxed);
                return;
            }
        }
        if lasting != 0 {
            self.usage.lasting_bytes.fetch_add(lasting, Relaxed);
            budget.usage.lasting_bytes.fetch_add(lasting, Relaxed);
        }
    }

    /// Returns `true` if the connection must be closed.
    #[must_use]
    pub fn is_evicted(&self) -> bool {
        self.evicted.initialized()
    }

    pub(super) fn evict(&self) {
        // The connection may have been evicted for another reason already.
        let _is_first = self.evicted.set(());
    }

    /// Charges `bytes` to this account until the returned value is dropped.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self, bytes, Kind::Call)
    }

    /// Charges memory that an idle client keeps, such as that of its connection or of a watcher.
    pub fn charge_lasting(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self, bytes, Kind::Lasting)
    }

    /// Charges a buffer, which is memory that is released as soon as its call proceeds. Other calls
    /// wait for buffers, so a call that holds one must not [wait](Self::admit) itself.
    pub fn charge_buffer(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self, bytes, Kind::Buffer)
    }

    /// Returns `true` if this connection may take `bytes` more without [waiting](Self::admit) for them.
    #[must_use]
    pub fn has_room(&self, bytes: usize) -> bool {
        self.usage.buffer_bytes.load(Relaxed) + bytes <= self.budget.free_bytes()
    }

    /// Returns `false` if [`Self::admit`] is certain not to wait.
    #[must_use]
    pub fn may_wait(&self, bytes: usize) -> bool {
        bytes > SMALL_CALL_BYTES && bytes > self.budget.spare_bytes()
    }

    /// Waits until a call may have a [buffer](Self::charge_buffer) of `bytes`, and charges it.
    ///
    /// The future holds a place in a queue, so poll it until it completes, or drop it.
    pub async fn admit(self: &Arc<Self>, bytes: usize) -> Charge {
        if self.may_wait(bytes) {
            Box::pin(self.wait_for_turn()).await;
        }
        self.charge_buffer(bytes)
    }

    /// The size of the call does not matter here, or a stream of small calls could starve a large one.
    async fn wait_for_turn(&self) {
        let (budget, arrived) = (&self.budget, Instant::now());
        let pause = async || {
            sleep(POLL_INTERVAL).await;
            budget.note_wait(arrived);
        };
        let _guard = self.turn.lock().await;
        loop {
            let turn = budget.turn.lock().await;
            while budget.buffer_room() == 0 {
                budget.evict(Victims::Stalled);
                pause().await;
            }
            if self.usage.buffer_bytes.load(Relaxed) < budget.buffer_room() {
                return;
            }
            // This connection has its share, and must not hold up the others.
            drop(turn);
            pause().await;
        }
    }

    /// Checks that the connection may start work that takes `bytes` whether it waits or not, such as
    /// a request.
    ///
    /// # Errors
    /// Fails if the budget is nearly exhausted, and the connection would hold more than an equal
    /// share. A client that has not authenticated gets only a little [spare](Budget::spare_bytes)
    /// memory.
    pub fn check_room(&self, bytes: usize) -> Result<(), OverBudget> {
        let (budget, held) = (&self.budget, self.bytes() + bytes);
        if held <= LIGHT_CONNECTION_BYTES {
            return Ok(());
        }
        if !self.is_authenticated() {
            let has_room = held <= ANONYMOUS_CONNECTION_BYTES
                && budget.anonymous_bytes() + bytes <= ANONYMOUS_BYTES
                && budget.bytes() + bytes <= budget.mark(1, 4);
            return if has_room { Ok(()) } else { Err(self.over_budget()) };
        }
        let limit = budget.mark(7, 8);
        if budget.authenticated_bytes() + bytes <= limit {
            return Ok(());
        }
        budget.evict(Victims::Stalled);
        if held <= limit / budget.connection_counts().0.max(1) {
            return Ok(());
        }
        budget.note_rejection();
        Err(self.over_budget())
    }

    /// Checks that the connection may open a stream or a watcher, which [keeps](Self::charge_lasting)
    /// `bytes`.
    ///
    /// # Errors
    /// Fails like [`Self::check_room`], and if the connection would take too much of the room that is
    /// left for lasting memory.
    pub fn check_lasting_room(&self, bytes: usize) -> Result<(), OverBudget> {
        self.check_room(bytes)?;
        let (budget, held) = (&self.budget, self.usage.lasting_bytes.load(Relaxed) + bytes);
        let free = budget.lasting_bytes_max().saturating_sub(budget.lasting_bytes());
        let share = free.saturating_mul(LASTING_SHARE).max(LIGHT_CONNECTION_BYTES);
        // An operator whose connection is beyond the limit needs a stream for the diagnosis.
        if bytes <= free && held <= share || !self.is_authenticated() {
            return Ok(());
        }
        budget.evict(Victims::Stalled);
        budget.note_rejection();
        Err(self.over_budget())
    }

    fn over_budget(&self) -> OverBudget {
        let (used, max, held) = (self.budget.bytes(), self.budget.bytes_max, self.bytes());
        OverBudget { is_authenticated: self.is_authenticated(), used, max, held }
    }

    pub(super) fn awaits_client(&self) -> bool {
        self.transfers.load(Relaxed) > 0
    }

    pub(super) fn awaits_memory(&self) -> bool {
        self.turn.try_lock().is_err()
    }

    /// Returns the milliseconds since the client connected, or last made progress.
    pub(super) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.progress_ms.load(Relaxed))
    }

    /// Returns the longest time for which the client has left a partly read response alone, in
    /// milliseconds.
    pub(super) fn paused_ms(&self, now_ms: u64) -> u64 {
        match lock(&self.partly_read).first_key_value() {
            Some((&ms, _)) => now_ms.saturating_sub(ms),
            None => 0,
        }
    }

    fn note_progress(&self) {
        self.transferred.store(0, Relaxed);
        self.progress_ms.store(self.budget.now_ms(), Relaxed);
    }
}

impl Charge {
    fn new(account: &Arc<Account>, bytes: usize, kind: Kind) -> Self {
        let mut charge = Self {
            account: Arc::clone(account),
            bytes: 0,
            kind,
            awaits_client: false,
            partly_read_ms: None,
            shared: Vec::new(),
        };
        charge.set(bytes);
        charge
    }

    /// Returns the account that is charged.
    #[must_use]
    pub const fn account(&self) -> &Arc<Account> {
        &self.account
    }

    /// Returns the size of the charge in bytes, without its shared values.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Increases the charge by `bytes`.
    pub fn grow(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    /// Raises the charge to at least `bytes`, for a message that a client is sending.
    ///
    /// # Errors
    /// Fails like [`Account::check_room`], but never for a small message, so that open streams keep
    /// working.
    pub fn raise_to(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if bytes > self.bytes.max(SMALL_CALL_BYTES) {
            self.account.check_room(bytes - self.bytes)?;
        }
        self.set(bytes.max(self.bytes));
        Ok(())
    }

    /// Changes the size of the charge to `bytes`.
    pub fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if before == bytes {
            return;
        }
        self.account.change(before, bytes, self.kind);
        if bytes < before {
            return;
        }
        let budget = &self.account.budget;
        if budget.bytes() > budget.bytes_max {
            budget.evict(Victims::Largest);
        } else if budget.is_flooded() && budget.free_bytes() == 0 {
            budget.evict(Victims::Unauthenticated);
        }
    }

    /// Adds a value that other charges may refer to as well. The budget and the account each count it once.
    pub fn share(&mut self, value: &[u8]) {
        let value = (value.as_ptr().addr(), value.len());
        self.shared.push(value);
        for usage in [&self.account.usage, &self.account.budget.usage] {
            *lock(&usage.shared).entry(value).or_insert_with(|| {
                usage.change(0, value.1, true);
                0
            }) += 1;
        }
    }

    /// Sets whether this memory waits for the client to read or to send. Only then can its
    /// connection count as stalled.
    pub fn await_client(&mut self, awaits_client: bool) {
        if std::mem::replace(&mut self.awaits_client, awaits_client) == awaits_client {
            return;
        }
        if !awaits_client {
            self.account.transfers.fetch_sub(1, Relaxed);
            self.set_partly_read(None);
            return;
        }
        let transfers = &self.account.transfers;
        // Start the clock first, so that an eviction on another thread never sees an old time.
        if transfers.load(Relaxed) == 0 {
            self.account.note_progress();
        }
        transfers.fetch_add(1, Relaxed);
    }

    /// Records that the client has read or sent `bytes`.
    pub fn count_transferred(&self, bytes: usize) {
        if self.account.transferred.fetch_add(bytes, Relaxed) + bytes >= PROGRESS_BYTES {
            self.account.note_progress();
        }
    }

    /// Records that the client has just read a part of this memory, and that the rest
    /// [waits for it](Self::await_client). If the client leaves it there for 30 s, its connection
    /// counts as stalled, whatever its other streams do.
    ///
    /// Memory of which nothing has been read has no such clock, because it may be queued behind an
    /// earlier part of the same response.
    pub fn note_partly_read(&mut self) {
        if self.awaits_client {
            self.set_partly_read(Some(self.account.budget.now_ms()));
        }
    }

    fn set_partly_read(&mut self, ms: Option<u64>) {
        let before = std::mem::replace(&mut self.partly_read_ms, ms);
        if before == ms {
            return;
        }
        let mut times = lock(&self.account.partly_read);
        if let Some(ms) = ms {
            *times.entry(ms).or_default() += 1;
        }
        if let Some(before) = before
            && let Entry::Occupied(mut count) = times.entry(before)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
        self.await_client(false);
        for value in self.shared.drain(..) {
            for usage in [&self.account.usage, &self.account.budget.usage] {
                let mut shared = lock(&usage.shared);
                let Entry::Occupied(mut count) = shared.entry(value) else {
                    unreachable!("`share` has counted the value");
                };
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                    usage.change(value.1, 0, true);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
