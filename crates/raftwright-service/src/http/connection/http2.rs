//! An HTTP/2 connection. One task runs all its calls, in rounds: it reads the requests that have arrived, lets each
//! call go as far as it can, and writes all output at once.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::request::Parts;
use axum::http::{Request, StatusCode};
use bytes::Buf;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt;
use raftwright::budget::{Account, Charge, OverBudget};
use raftwright_etcd::{Chunk, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::socket::Socket;
use super::stream::Stream;
use super::throttle::{self, Throttle};
use super::{Connection, Endpoint, HANDSHAKE_TIMEOUT, HEADER_BYTES_MAX};

/// Memory of a call, besides its headers and its messages.
const CALL_BYTES: usize = 6 * 1024;

/// Memory of a piece of a body, besides its bytes.
const PIECE_BYTES: usize = 256;

/// Size below which a piece of a request that has to wait is copied. It would keep a whole read buffer.
const COPIED_BYTES_MAX: usize = 4096;

/// Windows for requests. They limit no memory: whatever arrives is taken out of `h2` and charged at once.
const STREAM_WINDOW: u32 = 2 << 20;
const CONNECTION_WINDOW: u32 = 4 << 20;

/// Bytes of a response that wait in `h2` before the next chunk is added.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// Number of calls that may be reset before a round accepts them: more than it can read.
const RESETS_MAX: usize = 16 * 1024;

/// What `h2` may count for small frames, at 256 bytes each: more than a round can read. A client with thousands of
/// leases renews them at once.
const SMALL_FRAME_BUDGET: usize = 16 << 20;

/// Time after a GOAWAY for the calls in progress.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Time for a client without calls to answer a GOAWAY, and to close its end.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The gRPC status of a call for which there was no room.
const RESOURCE_EXHAUSTED: &str = "8";

/// The connection with its calls. `begin` makes the future of a call.
struct Session<'a, B, F> {
    connection: &'a Connection,
    h2: h2::server::Connection<Socket, Chunk>,
    socket: Socket,
    begin: B,
    calls: FuturesUnordered<F>,
    throttle: Throttle,
}

/// Serves a connection until it ends. When `closing` completes, the client is sent away.
pub(super) async fn serve(
    stream: Box<dyn Stream>,
    connection: &Connection,
    closing: impl Future<Output = ()>,
) {
    let socket = Socket::new(stream, connection.permit.account().empty_charge());
    let mut builder = Builder::new();
    builder
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADER_BYTES_MAX as u32)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        // A long connection adds up late frames for calls that have ended.
        .max_local_error_reset_streams(None);
    let handshake = tokio::select! {
        handshake = timeout(HANDSHAKE_TIMEOUT, builder.handshake(socket.clone())) => handshake,
        () = connection.permit.displaced() => return,
    };
    let Ok(Ok(h2)) = handshake else { return };
    let begin = |head, body, respond, charge| run_call(connection, head, body, respond, charge);
    let calls = FuturesUnordered::new();
    let throttle = Throttle::default();
    let mut session = Session { connection, h2, socket, begin, calls, throttle };
    let is_displaced = tokio::select! {
        biased;
        () = session.serve(closing) => false,
        () = connection.permit.displaced() => true,
    };
    session.close(is_displaced).await;
}

impl<B, F> Session<'_, B, F>
where
    B: Fn(Parts, RecvStream, SendResponse<Chunk>, Charge) -> F,
    F: Future<Output = Duration>,
{
    async fn serve(&mut self, closing: impl Future<Output = ()>) {
        let mut closing = pin!(closing);
        let has_ended = poll_fn(|context| match self.poll_round(context) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending if self.connection.is_unwanted() => Poll::Ready(false),
            Poll::Pending => closing.as_mut().poll(context).map(|()| false),
        });
        if has_ended.await {
            return;
        }
        // The first GOAWAY lets the calls on their way arrive. The second follows the answer to a ping.
        self.h2.graceful_shutdown();
        let until = Instant::now() + CLOSE_TIMEOUT;
        while timeout(ANSWER_TIMEOUT, poll_fn(|context| self.poll_round(context))).await.is_err()
            && self.h2.has_streams()
            && Instant::now() < until
        {}
    }

    /// Ends the connection. It begins with a GOAWAY, if there was none yet and the socket takes it.
    async fn close(mut self, is_urgent: bool) {
        self.calls.clear();
        self.h2.abrupt_shutdown(Reason::NO_ERROR);
        let Self { mut h2, mut socket, .. } = self;
        let close = async {
            let _closed = poll_fn(|context| h2.poll_closed(context)).await;
            socket.shutdown().await?;
            // Closing with unread bytes resets the connection, and the client may lose the last responses.
            while socket.read(&mut [0; 512]).await? > 0 {}
            std::io::Result::Ok(())
        };
        match is_urgent {
            true => _ = close.now_or_never(),
            false => _ = timeout(ANSWER_TIMEOUT, close).await,
        }
    }

    /// Runs one round. Completes when the connection has ended.
    fn poll_round(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut has_run = false;
        loop {
            if self.throttle.is_paused(context) {
                self.socket.skip_reading();
            }
            // This also passes the frames of the calls to the socket.
            match self.h2.poll_accept(context) {
                Poll::Ready(Some(Ok((request, respond)))) => self.accept(request, respond),
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending if has_run => break,
                Poll::Pending => has_run = true,
            }
            // The first call may authenticate the connection, which has room for more then.
            while let Poll::Ready(Some(pause)) = self.calls.poll_next_unpin(context) {
                self.throttle.add(pause);
            }
        }
        match ready!(self.socket.end_round(context)) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        }
    }

    fn accept(&mut self, request: Request<RecvStream>, mut respond: SendResponse<Chunk>) {
        let (head, body) = request.into_parts();
        let headers =
            head.headers.iter().map(|(name, value)| 128 + name.as_str().len() + value.len());
        let bytes = CALL_BYTES + head.uri.path().len() + headers.sum::<usize>();
        match self.connection.permit.account().charge(bytes) {
            Ok(charge) => self.calls.push((self.begin)(head, body, respond, charge)),
            Err(error) => {
                // A body could wait for ever, and so would need memory.
                let refusal = Endpoint::refuse_at_once(self.connection, &head, error.into());
                let _sent = respond.send_response(refusal.map(drop), true);
                self.throttle.add(throttle::REFUSED);
            }
        }
    }
}

/// Answers a call. If its client resets it, all its work is dropped. Returns the pause for its connection.
async fn run_call(
    connection: &Connection,
    head: Parts,
    mut stream: RecvStream,
    mut respond: SendResponse<Chunk>,
    _charge: Charge,
) -> Duration {
    let account = connection.permit.account();
    let first = poll_fn(|context| Poll::Ready(poll_piece(&mut stream, context))).await;
    let (body, rest) = match first {
        Poll::Ready(None) => (Body::empty(), None),
        Poll::Ready(Some(Ok(whole))) if stream.is_end_stream() => (Body::from(whole), None),
        Poll::Ready(Some(Err(_))) => return throttle::CANCELLED,
        Poll::Ready(Some(Ok(first))) => receive(stream, first, account),
        Poll::Pending => receive(stream, Bytes::new(), account),
    };
    let answer = async {
        let response = tokio::select! {
            biased;
            response = connection.endpoint.answer(connection, head, body) => response,
            _ = poll_fn(|context| respond.poll_reset(context)) => return throttle::CANCELLED,
        };
        let is_refused = response.status() == StatusCode::TOO_MANY_REQUESTS
            || response.headers().get("grpc-status").is_some_and(|code| code == RESOURCE_EXHAUSTED);
        match send_response(response, &mut respond, account).await {
            Err(_) => throttle::CANCELLED,
            Ok(()) if is_refused => throttle::REFUSED,
            Ok(()) => Duration::ZERO,
        }
    };
    tokio::select! {
        biased;
        pause = answer => pause,
        Some(()) = futures_util::future::OptionFuture::from(rest) => Duration::ZERO,
    }
}

fn poll_piece(
    stream: &mut RecvStream,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, h2::Error>>> {
    let Some(piece) = ready!(stream.poll_data(context)?) else { return Poll::Ready(None) };
    Poll::Ready(Some(stream.flow_control().release_capacity(piece.len()).map(|()| piece)))
}

/// Returns the body of a request that arrives in pieces, and a future that fills it and never completes.
fn receive(
    mut stream: RecvStream,
    first: Bytes,
    account: &Arc<Account>,
) -> (Body, Option<futures_util::future::BoxFuture<'_, ()>>) {
    let (pieces, mut received) = mpsc::unbounded_channel::<Result<(Bytes, Charge), OverBudget>>();
    let fill = async move {
        let mut piece = first;
        let is_reset = loop {
            let charged =
                account.charge(PIECE_BYTES + piece.len()).map(|charge| match piece.len() {
                    ..COPIED_BYTES_MAX => (Bytes::copy_from_slice(&piece), charge),
                    _ => (piece, charge),
                });
            let is_refused = charged.is_err();
            if pieces.send(charged).is_err() || is_refused {
                break false;
            }
            match poll_fn(|context| poll_piece(&mut stream, context)).await {
                Some(Ok(next)) => piece = next,
                end => break end.is_some(),
            }
        };
        // A request that was reset has no end, so that it cannot look complete.
        let _open = is_reset.then_some(pieces);
        drop(stream);
        pending().await
    };
    let body =
        stream::poll_fn(move |context| received.poll_recv(context).map_ok(|(piece, _)| piece));
    (Body::from_stream(body), Some(Box::pin(fill)))
}

async fn send_response(
    response: Response,
    respond: &mut SendResponse<Chunk>,
    account: &Arc<Account>,
) -> Result<(), h2::Error> {
    let (head, mut body) = response.into_parts();
    let is_empty = body.is_end_stream();
    let mut stream = respond.send_response(axum::http::Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        return Ok(());
    }
    let mut is_first = true;
    loop {
        let frame = tokio::select! {
            biased;
            frame = body.frame() => frame,
            reset = poll_fn(|context| stream.poll_reset(context)) => return Err(reset?.into()),
        };
        let mut chunk = match frame.map(|frame| frame.map(|frame| frame.into_data())) {
            Some(Ok(Ok(chunk))) => chunk,
            Some(Ok(Err(trailers))) => {
                return stream.send_trailers(trailers.into_trailers().unwrap_or_default());
            }
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(Chunk::default(), true),
        };
        if chunk.charge.is_none() {
            let bytes = PIECE_BYTES + chunk.remaining();
            chunk.charge.insert(account.empty_charge()).set(bytes);
        }
        if !std::mem::take(&mut is_first) {
            wait_for_capacity(&mut stream).await?;
        }
        stream.send_data(chunk, false)?;
    }
}

/// Waits until the client has read most of what was sent before.
async fn wait_for_capacity(stream: &mut SendStream<Chunk>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|context| stream.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}
