//! A wrapper that lets an error type contain an arbitrary underlying error and still implement
//! `Clone` and `PartialEq`.

use std::error::Error;
use std::sync::Arc;

/// The underlying cause of another error. Applications get the cause from [`Error::source`], and
/// can downcast it to its original type.
///
/// Clones share the same error. Two sources are equal if their messages are equal.
// This type dereferences to the error instead of implementing `Error`, so that `source`
// returns the original error.
#[derive(Clone, Debug)]
pub struct ErrorSource(Arc<Box<dyn Error + Send + Sync>>);

impl ErrorSource {
    /// Wraps an error or a message.
    pub fn new(error: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self(Arc::new(error.into()))
    }
}

impl std::ops::Deref for ErrorSource {
    type Target = dyn Error + Send + Sync;

    fn deref(&self) -> &Self::Target {
        &**self.0
    }
}

impl PartialEq for ErrorSource {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for ErrorSource {}
