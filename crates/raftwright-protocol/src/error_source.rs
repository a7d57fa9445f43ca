//! The cause of an error that is cloned and compared.

use std::error::Error;
use std::sync::Arc;

/// The underlying error of another error. Programs get it from [`Error::source`], and can downcast it to its own type.
///
/// Clones share the error. Two sources are equal if their messages are.
// This type dereferences to the error instead of implementing `Error`, so that `source` returns the original error.
#[derive(Clone, Debug)]
pub struct ErrorSource(Arc<Box<dyn Error + Send + Sync>>);

impl ErrorSource {
    /// Wraps an error, or a message.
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
