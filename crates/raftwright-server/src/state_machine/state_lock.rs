//! The lock between a state machine and the program that reads it.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// A state with any number of readers, and one writer: the job of the state machine.
pub(super) struct StateLock<M> {
    state: RwLock<M>,
    /// A writer waits. `RwLock` alone lets new readers in while it wakes the writer, so they could starve it.
    is_wanted: AtomicBool,
    /// The program must not read the state: it is not loaded, awaits a revision bump, has diverged, or has failed.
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

    /// Locks the state for a read by the program, unless it is hidden. The flag is checked under the lock, so the
    /// program sees no change that was made after the flag was set.
    pub(super) fn try_read_unless_hidden(&self) -> Option<RwLockReadGuard<'_, M>> {
        self.try_read().filter(|_| !self.is_hidden.load(Ordering::Acquire))
    }

    /// Changes the state. An error hides the state from the program, because it may contain part of a command, or
    /// have lost earlier commands.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut M) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.write();
        change(&mut state).inspect_err(|_| self.set_hidden(true))
    }

    /// Locks the state for writing, after the current readers have finished. The program cannot begin a read
    /// meanwhile.
    pub(super) fn write(&self) -> RwLockWriteGuard<'_, M> {
        self.is_wanted.store(true, Ordering::Relaxed);
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        self.is_wanted.store(false, Ordering::Relaxed);
        state
    }

    /// Locks the state for work that can be postponed. Returns `None` if a reader has the lock.
    pub(super) fn try_write(&self) -> Option<RwLockWriteGuard<'_, M>> {
        match self.state.try_write() {
            Ok(state) => Some(state),
            Err(TryLockError::Poisoned(error)) => Some(error.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Locks the state for a read by the job. This never waits, because the job is the only writer.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, M> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state for a read by the program or the consensus thread. Returns `None` if the state is being
    /// changed, or a writer waits.
    pub(super) fn try_read(&self) -> Option<RwLockReadGuard<'_, M>> {
        if self.is_wanted.load(Ordering::Relaxed) {
            return None;
        }
        // A poisoned lock is refused, too: a command that panicked may have left half of its changes.
        self.state.try_read().ok()
    }
}
