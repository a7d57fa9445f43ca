//! The lock between a state machine and the program that reads it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError};

/// Number of attempts to read a state that is being changed. Most commands take microseconds.
const TRIES_MAX: u32 = 10;

/// A state with any number of readers, and one writer: the job of the state machine.
pub(super) struct StateLock<M> {
    state: RwLock<M>,
    /// A writer waits. `RwLock` alone lets new readers in while it wakes the writer, so they could starve it.
    is_wanted: AtomicBool,
}

impl<M> StateLock<M> {
    pub(super) const fn new(state: M) -> Self {
        Self { state: RwLock::new(state), is_wanted: AtomicBool::new(false) }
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
        for _ in 0..TRIES_MAX {
            match (!self.is_wanted.load(Ordering::Relaxed)).then(|| self.state.try_read()) {
                Some(Ok(state)) => return Some(state),
                // A command that panicked may have left half of its changes.
                Some(Err(TryLockError::Poisoned(_))) => return None,
                Some(Err(TryLockError::WouldBlock)) | None => std::thread::yield_now(),
            }
        }
        None
    }
}
