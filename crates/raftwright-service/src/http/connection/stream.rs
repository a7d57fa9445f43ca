//! The byte stream below HTTP.

use tokio::io::{AsyncRead, AsyncWrite};

/// A plain or an encrypted stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}
