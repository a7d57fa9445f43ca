//! Per-connection memory accounting.
//!
//! A fixed share per connection would be too small for a single busy client, or too large for
//! thousands of clients. Instead, a charge succeeds only if the connection then holds no more than
//! the memory that remains free. This is the dynamic threshold scheme of Choudhury and Hahne. For
//! example, if two greedy clients arrive one after another at a budget of 120 MiB:
//!
//! ```text
//! client  can hold  still free
//! A       60 MiB    60 MiB
//! B       24 MiB    36 MiB
//! ```
//!
//! As greedy clients release memory and ask again, their shares even out.
//!
//! If each client could take half of the free memory, twenty clients that never release theirs would
//! exhaust the budget. The last fifth is therefore kept for connections that hold little, which is why
//! B gets 24 MiB instead of 30. The less a connection holds, the more of that fifth it may use.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::Budget;

/// Maximum bytes that an unauthenticated connection may hold. This is enough for a few login
/// requests.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 * 1024;

/// A connection that holds this many bytes or more must leave 1/[`KEPT_SHARE`] of the budget free.
const HEAVY_BYTES: usize = 256 * 1024;
const KEPT_SHARE: usize = 5;

/// A connection may hold this many bytes even if the budget is exhausted, which is enough for a
/// watch stream, a stream of lease renewals and a few small calls. An account without a connection
/// is guaranteed one eighth of this.
pub(super) const GUARANTEED_BYTES: usize = 48 * 1024;

/// Extra bytes that a connection may hold beyond its share, in small charges only. A connection
/// whose new calls are being rejected can then still send messages on its existing calls, such as
/// lease renewals.
const RESERVE_BYTES: usize = 128 * 1024;
/// The largest request, in bytes, that may use the reserve.
const SMALL_BYTES_MAX: usize = 512;

/// Tracks the memory that one connection holds.
#[derive(Debug)]
pub struct Account {
    pub(super) budget: Arc<Budget>,
    bytes: AtomicUsize,
    guaranteed_bytes: usize,
    pub(super) is_authenticated: AtomicBool,
}

/// An amount of memory that counts against the budget until this value is dropped.
#[derive(Debug)]
#[must_use = "the bytes are released when the charge is dropped"]
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

/// The error returned when a connection requests more than its share of the memory budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverBudget {
    held_bytes: usize,
    requested_bytes: usize,
    /// Size of the whole budget in bytes, or `None` if the limit for unauthenticated connections
    /// was exceeded.
    budget: Option<usize>,
}

impl Budget {
    /// Creates an account that is not tied to a connection. It counts as authenticated.
    #[must_use]
    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Account::new(self, true, GUARANTEED_BYTES / 8)
    }
}

impl Account {
    pub(super) fn new(
        budget: &Arc<Budget>,
        is_authenticated: bool,
        guaranteed: usize,
    ) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
            guaranteed_bytes: guaranteed.min(budget.bytes_max / 256),
            is_authenticated: is_authenticated.into(),
        })
    }

    /// Returns the budget that this account belongs to.
    #[must_use]
    pub const fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Returns `true` once the connection's client has proved its identity.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Charges `bytes` to this account until the returned value is dropped.
    ///
    /// # Errors
    /// Fails if the account would exceed its share of the budget.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, OverBudget> {
        let mut charge = self.empty_charge();
        charge.resize(bytes)?;
        Ok(charge)
    }

    /// Returns a charge of zero bytes, which can be resized later.
    pub fn empty_charge(self: &Arc<Self>) -> Charge {
        Charge { account: Arc::clone(self), bytes: 0 }
    }

    /// Checks that the account may hold `requested_bytes` more.
    ///
    /// The check and the charge are not atomic, so concurrent requests may all pass. The overshoot
    /// is bounded, because each request gets at most half of the free memory.
    fn check(&self, requested_bytes: usize) -> Result<(), OverBudget> {
        let held_bytes = self.bytes.load(Ordering::Relaxed);
        let free = self.budget.bytes_max.saturating_sub(self.budget.bytes());
        let total = held_bytes.saturating_add(requested_bytes);
        if !self.is_authenticated() && total > UNAUTHENTICATED_BYTES_MAX {
            return Err(OverBudget { held_bytes, requested_bytes, budget: None });
        }

        if total <= self.guaranteed_bytes {
            return Ok(());
        }

        let has_reserve = requested_bytes <= SMALL_BYTES_MAX && free > 2 * RESERVE_BYTES;
        let reserve = if has_reserve { RESERVE_BYTES } else { 0 };
        let share = free.saturating_sub(requested_bytes);
        let kept_bytes = (self.budget.bytes_max / KEPT_SHARE) as u64;
        let kept = (kept_bytes * total.min(HEAVY_BYTES) as u64 / HEAVY_BYTES as u64) as usize;
        // Adding half of the total still favors the smaller of two heavy connections.
        if total > share + reserve || !has_reserve && kept + total / 2 > share {
            return Err(OverBudget {
                held_bytes,
                requested_bytes,
                budget: Some(self.budget.bytes_max),
            });
        }
        Ok(())
    }
}

impl Charge {
    /// Returns the size of the charge in bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size of the charge to `bytes`. Shrinking always succeeds.
    ///
    /// # Errors
    /// Fails if the account would exceed its share of the budget. The charge is then unchanged.
    pub fn resize(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if bytes > self.bytes {
            self.account.check(bytes - self.bytes)?;
        }
        self.set(bytes);
        Ok(())
    }

    /// Increases the charge by `bytes`.
    ///
    /// # Errors
    /// Fails if the account would exceed its share of the budget. The charge is then unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.resize(self.bytes.saturating_add(bytes))
    }

    /// Changes the size of the charge without checking the limit. Use this for memory that is
    /// already allocated and is bounded by some other limit.
    pub fn set(&mut self, bytes: usize) {
        // If the charge shrinks, the difference wraps around, and the wrapping addition below
        // subtracts it.
        let more = bytes.wrapping_sub(self.bytes);
        self.bytes = bytes;
        if more != 0 {
            self.account.bytes.fetch_add(more, Ordering::Relaxed);
            self.account.budget.bytes.fetch_add(more, Ordering::Relaxed);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl OverBudget {
    /// Returns `true` if the charge exceeded the lower limit that applies to unauthenticated
    /// connections.
    #[must_use]
    pub const fn is_unauthenticated(&self) -> bool {
        self.budget.is_none()
    }

    /// Returns `true` if the charge would fail even on an idle server.
    #[must_use]
    pub fn can_never_fit(&self) -> bool {
        self.budget.is_some_and(|bytes| self.requested_bytes > bytes / 2)
    }
}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held_kib = self.held_bytes >> 10;
        let requested_kib = self.requested_bytes.div_ceil(1024);
        write!(f, "this connection holds {held_kib} KiB and needs {requested_kib} KiB more, ")?;
        match self.budget {
            Some(bytes) => {
                write!(f, "which exceeds its share of the {} MiB for clients", bytes >> 20)
            }
            None => {
                write!(
                    f,
                    "but is limited to {} KiB until it authenticates",
                    UNAUTHENTICATED_BYTES_MAX >> 10
                )
            }
        }
    }
}

impl std::error::Error for OverBudget {}
