//! Charges for memory.
//!
//! A connection may hold as much as is free after its charge: the dynamic threshold of Choudhury and Hahne. So one
//! greedy client gets half of the budget, ten get an eleventh each, and a client that holds little always finds room.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use super::Budget;

/// Bytes that a connection may hold before it is authenticated: enough for a few logins.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 * 1024;

/// Bytes beyond its share that a connection may hold in small charges. So a connection that gets no more calls can
/// still send the messages of those it has, such as renewals of leases.
const RESERVE_BYTES: usize = 128 * 1024;
const SMALL_BYTES_MAX: usize = 512;

/// The memory that one connection holds.
#[derive(Debug)]
pub struct Account {
    pub(super) budget: Arc<Budget>,
    bytes: AtomicUsize,
    pub(super) is_authenticated: AtomicBool,
}

/// Bytes that count towards the budget until this value is dropped.
#[derive(Debug)]
#[must_use = "the bytes are released when the charge is dropped"]
pub struct Charge {
    account: Arc<Account>,
    bytes: usize,
}

/// A connection asked for more than its share of the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OverBudget {
    held_bytes: usize,
    requested_bytes: usize,
    /// Bytes of the whole budget; `None` if the limit for unauthenticated connections applies.
    budget: Option<usize>,
}

impl Budget {
    /// Opens an account that belongs to no connection.
    #[must_use]
    pub fn account(self: &Arc<Self>) -> Arc<Account> {
        Account::new(self, true)
    }
}

impl Account {
    pub(super) fn new(budget: &Arc<Budget>, is_authenticated: bool) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::clone(budget),
            bytes: AtomicUsize::new(0),
            is_authenticated: is_authenticated.into(),
        })
    }

    /// Returns the budget to which this account belongs.
    #[must_use]
    pub const fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    /// Returns `true` once the connection has proved who its client is.
    #[must_use]
    pub fn is_authenticated(&self) -> bool {
        self.is_authenticated.load(Ordering::Relaxed)
    }

    /// Charges bytes to this account.
    ///
    /// # Errors
    /// The account would hold more than its share.
    pub fn charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, OverBudget> {
        let mut charge = self.empty_charge();
        charge.resize(bytes)?;
        Ok(charge)
    }

    /// Returns a charge of no bytes, which can grow later.
    pub fn empty_charge(self: &Arc<Self>) -> Charge {
        Charge { account: Arc::clone(self), bytes: 0 }
    }

    /// Checks that the account may hold more. Threads that check at the same time may all pass, but each for at most
    /// half of what is free.
    fn check(&self, requested_bytes: usize) -> Result<(), OverBudget> {
        let held_bytes = self.bytes.load(Ordering::Relaxed);
        let free = self.budget.bytes_max.saturating_sub(self.budget.bytes());
        let total = held_bytes.saturating_add(requested_bytes);
        if !self.is_authenticated() && total > UNAUTHENTICATED_BYTES_MAX {
            return Err(OverBudget { held_bytes, requested_bytes, budget: None });
        }

        let has_reserve = requested_bytes <= SMALL_BYTES_MAX && free > 2 * RESERVE_BYTES;
        let reserve = if has_reserve { RESERVE_BYTES } else { 0 };
        let share = free.saturating_sub(requested_bytes);
        if total > share + reserve {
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
    /// Returns the number of bytes.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the number of bytes. A smaller number always succeeds.
    ///
    /// # Errors
    /// The account would hold more than its share. The charge is unchanged.
    pub fn resize(&mut self, bytes: usize) -> Result<(), OverBudget> {
        if bytes > self.bytes {
            self.account.check(bytes - self.bytes)?;
        }
        self.set(bytes);
        Ok(())
    }

    /// Adds bytes.
    ///
    /// # Errors
    /// The account would hold more than its share. The charge is unchanged.
    pub fn grow(&mut self, bytes: usize) -> Result<(), OverBudget> {
        self.resize(self.bytes.saturating_add(bytes))
    }

    /// Changes the number of bytes without a check, for memory that is taken already and has another bound.
    pub fn set(&mut self, bytes: usize) {
        // If the charge shrinks, the difference wraps around, and adding it lowers the sums.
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
    /// Returns `true` if the connection is not authenticated, and would have room otherwise.
    #[must_use]
    pub const fn is_unauthenticated(&self) -> bool {
        self.budget.is_none()
    }
}

impl fmt::Display for OverBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held_kib = self.held_bytes >> 10;
        let requested_kib = self.requested_bytes.div_ceil(1024);
        write!(f, "this connection holds {held_kib} KiB and needs {requested_kib} KiB more, ")?;
        match self.budget {
            Some(bytes) => write!(f, "above its share of the {} MiB for clients", bytes >> 20),
            None => {
                write!(f, "but has only {} KiB before a login", UNAUTHENTICATED_BYTES_MAX >> 10)
            }
        }
    }
}

impl std::error::Error for OverBudget {}
