//! Shares what an import is doing with the threads that answer an operator's requests.

use std::sync::{Arc, Mutex, PoisonError};

/// What an import is doing or waiting for, in words. Clones share the text.
///
/// The text may name members and their addresses, but never keys or users.
#[derive(Clone, Debug)]
pub struct Activity(Arc<Mutex<String>>);

impl Default for Activity {
    fn default() -> Self {
        Self(Arc::new(Mutex::new("the import is starting".into())))
    }
}

impl Activity {
    /// Returns the current text.
    #[must_use]
    pub fn get(&self) -> String {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set(&self, text: impl Into<String>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = text.into();
    }

    pub(super) fn reader(&self) -> impl Fn() -> String + Send + Sync + use<> {
        let activity = self.clone();
        move || activity.get()
    }
}
