//! Counts the memory that clients hold, and admits their calls.
//!
//! A [`Charge`] never fails, so an admitted call finishes unless its connection is closed. The
//! counter has these effects:
//!
//! ```text
//! in use   effect
//! 1/4      calls no longer use extra memory to be faster
//! 2/3      large calls wait for their turn; connections that have stalled are closed for them
//! 7/8      connections that hold more than an equal share get no new calls or watchers
//! all      the connections that hold the most without progress are closed at once
//! ```
//!
//! Large calls are admitted by a *dynamic threshold*, as in the shared buffer of a network switch
//! (Choudhury and Hahne, 1998): a connection gets another buffer only while its buffers take less
//! than the room that is left. For example, with 300 MiB of room, one slow client holds 150 MiB, and
//! nine hold 30 MiB each. Some room remains in both cases, so another client does not wait for them.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep};

use super::Budget;
use crate::threads::lock;

/// A call that needs at most this many bytes never waits, because a waiting call takes as much.
pub const SMALL_CALL_BYTES: usize = 8 * 1024;

/// A connection that holds at most this many bytes is never rejected, so that health checks,
/// diagnoses and lease renewals always get through.
const LIGHT_CONNECTION_BYTES: usize = 128 * 1024;

/// A client has made progress when it has transferred this many bytes.
const PROGRESS_BYTES: usize = 16 * 1024;

/// How often the first waiting call checks the counter. Polling keeps the release of memory free of
/// locks and wake-ups.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The memory that one connection holds, and the progress of its client.
#[derive(Debug)]
pub struct Account {
    pub(super) budget: Arc<Budget>,
    /// A value that several connections share counts for each of them.
    pub(super) usage: Usage,
    pub(super) client: Mutex<String>,
    pub(super) is_authenticated: AtomicBool,
    pub(super) evicted: SetOnce<()>,
    /// The number of transfers that wait for the client to read or to send.
    transfers: AtomicUsize,
    /// When the client last made progress or began to be waited for, by [`Budget::now_ms`].
    progress_ms: AtomicU64,
    /// Bytes transferred since the last progress.
    transferred: AtomicUsize,
    /// A connection has one place in the server's queue, so that connections take turns.
    turn: tokio::sync::Mutex<()>,
}

/// A number of bytes in use.
#[derive(Debug, Default)]
pub(super) struct Usage {
    pub(super) bytes: AtomicUsize,
    /// The part that is in [buffers](Account::charge_buffer).
    buffer_bytes: AtomicUsize,
    /// How many charges refer to each shared value.
    shared: Mutex<BTreeMap<SharedValue, usize>>,
}

/// An amount of memory that counts against the budget until this value is dropped.
#[derive(Debug)]
#[must_use = "the bytes are released when the charge is dropped"]
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
    is_buffer: bool,
    awaits_client: bool,
    shared: Vec<SharedValue>,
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
        (self.bytes_max / 4).saturating_sub(self.bytes())
    }

    /// Returns `true` if only the last eighth of the budget is left, which is for the work in progress.
    #[must_use]
    pub fn is_nearly_full(&self) -> bool {
        self.bytes() > self.full_bytes()
    }

    const fn full_bytes(&self) -> usize {
        self.bytes_max - self.bytes_max / 8
    }

    /// Returns how many more bytes clients may use before all large calls wait.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        (self.bytes_max / 3 * 2).saturating_sub(self.bytes())
    }

    /// Returns the room for further buffers, in bytes. Connections, watchers and waiting calls may
    /// never release their memory, so buffers can always have a sixteenth of the budget.
    fn buffer_room(&self) -> usize {
        let reserve = (self.bytes_max / 16).saturating_sub(self.usage.buffer_bytes.load(Relaxed));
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
            evicted: SetOnce::new(),
            transfers: 0.into(),
            progress_ms: budget.now_ms().into(),
            transferred: 0.into(),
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
        self.is_authenticated.load(Relaxed)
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
        Charge::new(self, bytes, false)
    }

    /// Charges a buffer, which is memory that is released as soon as its call proceeds. Other calls
    /// wait for buffers, so a call that holds one must not [wait](Self::admit) itself.
    pub fn charge_buffer(self: &Arc<Self>, bytes: usize) -> Charge {
        Charge::new(self, bytes, true)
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
                budget.evict_stalled();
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
    /// a request or a watcher.
    ///
    /// # Errors
    /// Fails if the budget is nearly exhausted, and the connection would hold more than an equal
    /// share. A client that has not authenticated gets only [spare](Budget::spare_bytes) memory.
    pub fn check_room(&self, bytes: usize) -> Result<(), OverBudget> {
        let budget = &self.budget;
        let (used, max, held) = (budget.bytes(), budget.bytes_max, self.bytes());
        let is_authenticated = self.is_authenticated();
        let limit = if is_authenticated { budget.full_bytes() } else { max / 4 };
        if used + bytes <= limit || held + bytes <= LIGHT_CONNECTION_BYTES {
            return Ok(());
        }
        if is_authenticated {
            budget.evict_stalled();
            if held + bytes <= limit / budget.connection_counts().0.max(1) {
                return Ok(());
            }
            budget.note_rejection();
        }
        Err(OverBudget { is_authenticated, used, max, held })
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

    fn note_progress(&self) {
        self.transferred.store(0, Relaxed);
        self.progress_ms.store(self.budget.now_ms(), Relaxed);
    }
}

impl Charge {
    fn new(account: &Arc<Account>, bytes: usize, is_buffer: bool) -> Self {
        let account = Arc::clone(account);
        let mut charge =
            Self { account, bytes: 0, is_buffer, awaits_client: false, shared: Vec::new() };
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
        let budget = &self.account.budget;
        self.account.usage.change(before, bytes, self.is_buffer);
        budget.usage.change(before, bytes, self.is_buffer);
        if bytes > before && budget.bytes() > budget.bytes_max {
            budget.evict_largest();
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
        let transfers = &self.account.transfers;
        if !awaits_client {
            transfers.fetch_sub(1, Relaxed);
            return;
        }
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
