//! The read-write lock that lets the application read a state machine while the server applies
//! commands to it.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError, Weak};

/// A read-write lock around a state machine. There can be many readers, but the only writer is the
/// state machine's current *job*, such as applying a batch of entries.
pub(super) struct StateLock<M> {
    state: RwLock<M>,
    /// Set while the writer is waiting for the lock. `RwLock` alone can admit new readers while it
    /// is waking the writer, which could starve the writer.
    is_writer_waiting: AtomicBool,
    /// Set while the application must not read the state, because the state is not loaded yet, is
    /// waiting for a revision bump, has diverged, or has failed.
    is_hidden: AtomicBool,
    /// Index of the last command that the state includes. It changes only while nobody can read.
    pub(super) last_command: AtomicU64,
    /// How often the state may have changed.
    changes: AtomicU64,
}

/// Lets a snapshot read the state that it was taken from, for as long as that is unchanged.
#[derive(derive_more::Debug)]
#[debug("LiveState")]
pub struct LiveState<M> {
    state: Weak<StateLock<M>>,
    changes: u64,
}

impl<M> Default for LiveState<M> {
    fn default() -> Self {
        Self { state: Weak::new(), changes: 0 }
    }
}

impl<M> LiveState<M> {
    pub(super) fn of(state: &Arc<StateLock<M>>) -> Self {
        Self { state: Arc::downgrade(state), changes: state.changes.load(Ordering::Relaxed) }
    }

    pub(super) fn read_if_unchanged<T>(&self, read: impl FnOnce(&M) -> T) -> Option<T> {
        let lock = self.state.upgrade()?;
        let state = lock.state.read().ok()?;
        (lock.changes.load(Ordering::Relaxed) == self.changes).then(|| read(&state))
    }
}

impl<M> StateLock<M> {
    pub(super) const fn new(state: M) -> Self {
        let is_writer_waiting = AtomicBool::new(false);
        let is_hidden = AtomicBool::new(false);
        Self {
            state: RwLock::new(state),
            is_writer_waiting,
            is_hidden,
            last_command: AtomicU64::new(0),
            changes: AtomicU64::new(0),
        }
    }

    pub(super) fn set_hidden(&self, is_hidden: bool) {
        self.is_hidden.store(is_hidden, Ordering::Release);
    }

    /// Tries to lock the state for a read by the application. Returns `None` if the state is hidden
    /// or being modified.
    ///
    /// The hidden flag is checked while holding the lock, so the application never sees a change
    /// that was made after the flag was set.
    pub(super) fn try_read_unless_hidden(&self) -> Option<RwLockReadGuard<'_, M>> {
        self.try_read().filter(|_| !self.is_hidden.load(Ordering::Acquire))
    }

    /// Runs `change` under the write lock. If it fails, the state is hidden from the application,
    /// because the state may contain a partially applied command or may have lost earlier commands.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut M) -> io::Result<T>) -> io::Result<T> {
        let mut state = self.write();
        change(&mut state).inspect_err(|_| self.set_hidden(true))
    }

    /// Takes the write lock after the current readers have finished. The application cannot start
    /// new reads in the meantime.
    pub(super) fn write(&self) -> RwLockWriteGuard<'_, M> {
        self.is_writer_waiting.store(true, Ordering::Relaxed);
        let state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        self.is_writer_waiting.store(false, Ordering::Relaxed);
        self.changes.fetch_add(1, Ordering::Relaxed);
        state
    }

    /// Tries to take the write lock for work that can be postponed. Returns `None` if a reader
    /// holds the lock.
    pub(super) fn try_write(&self) -> Option<RwLockWriteGuard<'_, M>> {
        match self.state.try_write() {
            Ok(state) => Some(state),
            Err(TryLockError::Poisoned(error)) => Some(error.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Takes the read lock on behalf of the job. This never blocks, because the job is the only
    /// writer.
    pub(super) fn read(&self) -> RwLockReadGuard<'_, M> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tries to take the read lock on behalf of the application or the consensus thread. Returns
    /// `None` if the writer holds the lock or is waiting for it.
    pub(super) fn try_read(&self) -> Option<RwLockReadGuard<'_, M>> {
        if self.is_writer_waiting.load(Ordering::Relaxed) {
            return None;
        }
        // A poisoned lock also returns `None`, because a command that panicked may have been
        // applied only partially.
        self.state.try_read().ok()
    }
}
