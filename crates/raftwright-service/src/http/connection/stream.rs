//! The byte stream that an HTTP connection runs on.

use tokio::io::{AsyncRead, AsyncWrite};

/// A TCP or Unix stream, with or without TLS.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}
