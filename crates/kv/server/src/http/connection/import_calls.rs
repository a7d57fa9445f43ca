//! Rejects the gRPC calls that arrive during an import, in a way that disturbs no application.
//!
//! An operator's `etcdctl` cannot be told from an application before its first call, so every client
//! gets a connection, and its load balancer then considers this server ready. To limit the effect,
//! each connection starts late, and is closed after its first call:
//!
//! - A client with other endpoints resends that call there, and avoids this server for [`DELAY`].
//! - A client without other endpoints waits for its next connection, as it does for a server that is
//!   down, instead of using up its retries.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::Reason;
use h2::server::Builder;
use raftwright_etcd_api::response_during_import;
use tokio::io::{AsyncRead, ReadBuf, join, split};
use tokio::time::{sleep, timeout};

use super::HEADER_BYTES_MAX;
use super::server_name::NameCorrection;
use super::stream::Stream;

/// How long a new connection waits. The 100 attempts of etcd's Go client then outlast the 60 s that a
/// kube-apiserver allows for a request, and `raft` and `etcdctl` still connect in time. It must
/// stay below the second that [`response_during_import`] expects between two attempts.
const DELAY: Duration = Duration::from_millis(700);

/// How long a connection may stay without a call.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves an HTTP/2 connection until the client closes it. The caller has to limit the time.
pub(crate) async fn reject_calls(
    stream: impl Stream,
    activity: impl Fn() -> String,
) -> Result<(), h2::Error> {
    sleep(DELAY).await;
    let (reader, writer) = split(stream);
    let stream = join(CorrectedReader { reader, names: NameCorrection::new() }, writer);
    let mut builder = Builder::new();
    builder.max_header_list_size(HEADER_BYTES_MAX as u32);
    let mut h2 = builder.handshake::<_, Bytes>(stream).await?;

    let first = timeout(IDLE_TIMEOUT, h2.accept()).await;
    // The GOAWAY precedes the rejection, so that the client does not retry on this connection.
    h2.graceful_shutdown();
    let mut next = match first {
        Ok(first) => first,
        Err(_) => h2.accept().await,
    };
    while let Some((request, mut respond)) = next.transpose()? {
        match response_during_import(&request.into_parts().0, &activity()) {
            // The client may have reset the stream.
            Some(response) => _ = respond.send_response(response.map(drop), true),
            None => respond.send_reset(Reason::REFUSED_STREAM),
        }
        drop(respond);
        next = h2.accept().await;
    }
    Ok(())
}

/// Applies a [`NameCorrection`] to the bytes that a client sends.
struct CorrectedReader<R> {
    reader: R,
    names: NameCorrection,
}

impl<R: AsyncRead + Unpin> AsyncRead for CorrectedReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.reader).poll_read(context, buffer))?;
        self.names.correct(&mut buffer.filled_mut()[start..], |_| ());
        Poll::Ready(Ok(()))
    }
}
