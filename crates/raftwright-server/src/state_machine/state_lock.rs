//! The lock between a state machine and the program that reads it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// A state with any number of readers, and one writer: the job of the state machine.
pub(super) struct StateLock<M> {
    state: RwLock<M>,
    /// A writer waits. `RwLock` alone lets new readers in while it wakes the writer, so they could starve it.
    is_wanted: AtomicBool,
    /// The program must not read the state: it is not loaded, awaits a bump of its revision, has diverged, or has failed.
    is_hidden: AtomicBool,
}

impl<M> StateLock<M> {
    pub(super) const fn new(state: M) -> Self {
        let is_wanted = AtomicBool::new(false);
        let is_hidden = AtomicBool::new(false);
        Self { state: RwLock::new(state), is_wanted, is_hidden }
    }

    pub(super) fn set_hidden(&self, is_hidden: bool) {
        self.is_hidden.store(is_hidden, Ordering::Release);
    }

    /// Reads for the program. The flag is checked under the lock, so no change that follows its setting is seen.
    pub(super) fn try_read_unless_hidden(&self) -> Option<RwLockReadGuard<'_, M>> {
        self.try_read().filter(|_| !self.is_hidden.load(Ordering::Acquire))
    }

    /// Changes the state. An error hides it, because it may have half of a command, or have lost earlier ones.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut M) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.write();
        change(&mut state).inspect_err(|_| self.set_hidden(true))
    }

    /// Waits for the readers that have begun. The program cannot begin another read meanwhile.
    pub(super) fn write(&self) -> RwLockWriteGuard<'_, M> {
        self.is_wanted.store(true, Ordering::Relaxed);
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        self.is_wanted.store(false, Ordering::Relaxed);
        state
    }

    /// Locks the state for work that can be left for later, unless it is read.
    pub(super) fn try_write(&self) -> Option<RwLockWriteGuard<'_, M>> {
        match self.state.try_write() {
            Ok(state) => Some(state),
            Err(TryLockError::Poisoned(error)) => Some(error.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Reads for the job. This never waits, because nobody else writes.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, M> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads for the program or for consensus, unless the state is being changed, or a writer waits.
    pub(super) fn try_read(&self) -> Option<RwLockReadGuard<'_, M>> {
        if self.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        // A poisoned lock is refused, too: a command that panicked may have left half of its changes.
        self.state.try_read().ok()
    }
}
