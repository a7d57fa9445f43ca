//! Serves an HTTP/2 connection, running all its calls on a single task.
//!
//! A gRPC client multiplexes many small calls over one connection, and a separate write for each
//! response would be expensive. The connection therefore works in rounds:
//!
//! 1. Read the requests that have arrived, up to about 128 KiB.
//! 2. Poll each call until it finishes or has to wait. A long response may produce up to 1 MiB.
//! 3. Write all the output in one batch.
//!
//! For example, if 100 puts arrive together, one round starts all 100 calls. When their entries
//! have been applied, a later round sends all the responses that are ready with a single write.
//!
//! The memory of every call and every piece of a body is charged to the connection's account. A
//! request's bytes return to its flow-control window only when its handler reads them. As in etcd, the
//! number of streams is not limited, because watches would use up a limit and block short calls.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::Request;
use axum::http::request::Parts;
use bytes::Buf;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream, SendStream};
use http_body_util::BodyExt;
use raftwright::internal::budget::{Account, Charge};
use raftwright_etcd_api::{BodyChunk, Response, Status, request_window};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};

use super::socket::{ROUND_BYTES, Socket};
use super::stream::Stream;
use super::{Connection, Endpoint, HANDSHAKE_TIMEOUT, HEADER_BYTES_MAX};

/// The memory charged for a call, in addition to its headers and messages, and that of its handler.
const CALL_BYTES: usize = 2 * 1024;
const HANDLER_BYTES: usize = 5 * 1024;

/// The memory that `h2` needs for each concurrent stream. Its tables never shrink, so a connection is
/// charged for its largest burst until it closes.
const STREAM_BYTES: usize = 1536;

/// While large calls wait, only this many calls of a connection run their handlers at once.
const HANDLERS_MAX: usize = 32;

/// How long a call waits for its turn to run its handler, and how long it keeps that turn. The limit is
/// needed because a handler may wait for a lock.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

/// An authenticated connection may have this many calls until the whole budget is used, because even
/// a modest client's calls pile up while others overload the server.
/// RFC 9113, section 6.5.2, recommends this minimum.
const CALLS_MIN: usize = 100;

/// The memory charged for each piece of a body, in addition to its bytes.
const PIECE_BYTES: usize = 256;

/// A piece of a request body below this size is copied before it is queued. Otherwise the small
/// slice would keep a whole read buffer alive.
const COPIED_BYTES_MAX: usize = 4096;

/// The window of the connection is never reached, so that waiting requests cannot block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// How many bytes of a response `h2` may buffer. The next chunk is added only when there is room.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

/// A round keeps refilling that buffer until it has produced this many bytes. A watcher with `prev_kv`
/// receives twice as many bytes as the writers send, and even more while it catches up.
const ROUND_OUTPUT_BYTES: usize = 8 * ROUND_BYTES;

/// How many streams a client may reset before they have been accepted. The limit is higher than
/// what one round can read, so that it never triggers.
const RESETS_MAX: usize = 16 * 1024;

/// How many streams that the server has reset `h2` remembers, in order to ignore their late frames.
/// Each takes about 550 bytes outside the budget, and a client can cause resets at will.
const REMEMBERED_RESETS_MAX: usize = 128;

/// The budget of `h2` for small data frames, each of which counts as 256 bytes. It is higher than
/// what one round can read, because a client with thousands of leases renews them all at once.
const SMALL_FRAME_BUDGET: usize = 16 << 20;

/// How long calls in progress may continue after a GOAWAY has been sent.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a client without calls in progress has to acknowledge a GOAWAY and close its side.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// An HTTP/2 connection and its calls in progress. `begin` creates the future for a new call.
struct Session<'a, B, F> {
    connection: &'a Connection,
    h2: Box<h2::server::Connection<Socket, BodyChunk>>,
    socket: Socket,
    begin: B,
    calls: FuturesUnordered<F>,
    /// The memory of the tables of `h2`.
    tables: Charge,
}

/// Serves a connection until it is closed. When `closing` completes, the connection is shut down
/// gracefully with a GOAWAY.
pub(super) async fn serve(
    stream: Box<dyn Stream>,
    connection: &Connection,
    closing: impl Future<Output = ()>,
) {
    let socket = Socket::new(stream, connection.permit.account());
    let window = request_window(connection.permit.account().budget());
    let mut builder = Builder::new();
    builder
        .initial_window_size(window as u32)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_header_list_size(HEADER_BYTES_MAX as u32)
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_concurrent_reset_streams(REMEMBERED_RESETS_MAX)
        .data_frame_budget(SMALL_FRAME_BUDGET)
        // Disable this limit, because late frames for finished calls add up over the life of a long
        // connection.
        .max_local_error_reset_streams(None);
    // Boxing the handshake keeps its state out of this future, which every idle connection holds.
    let h2 = tokio::select! {
        handshake = Box::pin(timeout(HANDSHAKE_TIMEOUT, builder.handshake(socket.clone()))) => {
            let Ok(Ok(h2)) = handshake else { return };
            Box::new(h2)
        }
        () = connection.permit.evicted() => return,
    };

    let handlers = &Semaphore::new(HANDLERS_MAX);
    let begin =
        |head, body, respond, charge| run_call(connection, handlers, head, body, respond, charge);
    let (calls, tables) = (FuturesUnordered::new(), connection.permit.account().charge_lasting(0));
    let mut session = Session { connection, h2, socket, begin, calls, tables };
    let is_evicted = tokio::select! {
        biased;
        () = connection.permit.evicted() => true,
        () = session.serve(closing) => false,
    };
    Box::pin(session.close(is_evicted)).await;
}

impl<B, F> Session<'_, B, F>
where
    B: Fn(Parts, RecvStream, SendResponse<BodyChunk>, Charge) -> F,
    F: Future<Output = ()>,
{
    /// Runs rounds until the connection is closed. If `closing` completes first, or the connection
    /// becomes unwanted, sends a GOAWAY and lets the calls in progress finish.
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
        // `h2` sends two GOAWAY frames. The first still allows requests that are in flight to
        // arrive. The final one follows when the client has acknowledged a ping.
        self.h2.graceful_shutdown();
        self.connection.has_sent_goaway.set(()).expect("a connection is served once");
        let until = Instant::now() + CLOSE_TIMEOUT;
        while timeout(ANSWER_TIMEOUT, poll_fn(|context| self.poll_round(context))).await.is_err()
            && self.h2.has_streams()
            && Instant::now() < until
        {}
    }

    /// Cancels all calls and closes the connection. Sends a GOAWAY first if none has been sent and
    /// the socket can accept it. If `is_urgent` is set, this does not wait for the client.
    async fn close(mut self, is_urgent: bool) {
        self.calls.clear();
        self.socket.leave_queue();
        self.h2.abrupt_shutdown(Reason::NO_ERROR);
        let Self { mut h2, mut socket, .. } = self;
        let close = async {
            // A protocol error does not matter, because the connection is being closed.
            let _closed = poll_fn(|context| h2.poll_closed(context)).await;
            socket.shutdown().await?;
            // Drain the socket. Closing it with unread data would reset the TCP connection, and the
            // client could lose the last responses.
            while socket.read(&mut [0; 512]).await? > 0 {}
            std::io::Result::Ok(())
        };
        if is_urgent {
            // Closing is best effort. Dropping the socket closes it in any case.
            let _closed = close.now_or_never();
        } else {
            // The client may have disconnected, or may never close its end.
            let _closed = timeout(ANSWER_TIMEOUT, close).await;
        }
    }

    /// Runs one round. Returns `Ready` when the connection has been closed.
    fn poll_round(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut streams = self.calls.len();
        // The output of this round when the calls were last polled without a new request.
        let mut produced_before = None;
        loop {
            // This also writes the calls' pending frames to the socket.
            match self.h2.poll_accept(context) {
                Poll::Ready(Some(Ok((request, respond)))) => {
                    streams += 1;
                    self.tables.set(self.tables.bytes().max(streams * STREAM_BYTES));
                    self.accept(request, respond);
                }
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => {
                    let produced = self.socket.produced();
                    if !has_more_to_send(produced_before.replace(produced), produced) {
                        break;
                    }
                }
            }
            // Poll the calls after each accepted request, because the first call may authenticate
            // the connection, which lets the following ones use more memory.
            while self.calls.poll_next_unpin(context) == Poll::Ready(Some(())) {}
        }
        match ready!(self.socket.end_round(context)) {
            Ok(()) => Poll::Pending,
            Err(_) => Poll::Ready(()),
        }
    }

    /// Starts a call for a new request, or rejects the request if there is no memory left to queue it.
    fn accept(&mut self, request: Request<RecvStream>, mut respond: SendResponse<BodyChunk>) {
        let (head, body) = request.into_parts();
        let headers =
            head.headers.iter().map(|(name, value)| 128 + name.as_str().len() + value.len());
        let bytes = CALL_BYTES + head.uri.path().len() + headers.sum::<usize>();
        let account = self.connection.permit.account();
        let is_light = account.is_authenticated()
            && self.calls.len() < CALLS_MIN
            && account.budget().bytes() < account.budget().bytes_max();
        let room = if is_light { Ok(()) } else { account.check_room(bytes) };
        match room {
            Ok(()) => self.calls.push((self.begin)(head, body, respond, account.charge(bytes))),
            Err(error) => {
                // Send only headers. A response body could stay buffered indefinitely and would
                // itself need memory.
                let rejection = Endpoint::reject_at_once(self.connection, &head, error.into());
                // The client may have reset the stream.
                let _sent = respond.send_response(rejection.map(drop), true);
            }
        }
    }
}

/// Returns `true` if a round should poll its calls: if it has not done so yet, or if they have filled a
/// good part of a send buffer since `before`, and so are probably in the middle of a long response.
fn has_more_to_send(before: Option<usize>, produced: usize) -> bool {
    let Some(before) = before else { return true };
    produced - before >= SEND_BUFFER_BYTES / 2 && produced < ROUND_OUTPUT_BYTES
}

/// Handles one call. If the client resets the stream, all work for the call is dropped.
async fn run_call(
    connection: &Connection,
    handlers: &Semaphore,
    head: Parts,
    mut stream: RecvStream,
    mut respond: SendResponse<BodyChunk>,
    mut charge: Charge,
) {
    let account = connection.permit.account();
    // Usually the whole request has already arrived, and no channel is needed for its body. Its bytes
    // return to the connection's window when the stream is dropped.
    let first = poll_fn(|context| Poll::Ready(stream.poll_data(context))).await;
    let (body, rest) = match first {
        Poll::Ready(None) => (Body::empty(), None),
        Poll::Ready(Some(Ok(whole))) if stream.is_end_stream() => (Body::from(whole), None),
        // The client has reset the stream.
        Poll::Ready(Some(Err(_))) => return,
        Poll::Ready(Some(Ok(first))) => receive(stream, first, account),
        Poll::Pending => receive(stream, Bytes::new(), account),
    };

    let is_streaming = rest.is_some();
    let answer = async {
        let handle = async {
            let mut turn = None;
            if account.budget().free_bytes() == 0 {
                let arrived = Instant::now();
                // After the timeout, the handler starts without a turn.
                turn = Box::pin(timeout(HANDLER_TIMEOUT, handlers.acquire())).await.ok();
                account.budget().note_wait(arrived);
            }
            let _guard = account.charge(HANDLER_BYTES);
            // A stream lasts much longer than its handler, whose future is large.
            let mut handler = Box::pin(connection.endpoint.answer(connection, head, body));
            if let Some(_turn) = turn
                && let Ok(response) = Box::pin(timeout(HANDLER_TIMEOUT, &mut handler)).await
            {
                return response;
            }
            handler.await
        };
        let response = tokio::select! {
            biased;
            response = handle => response,
            _ = poll_fn(|context| respond.poll_reset(context)) => return,
        };
        if response.extensions().get().is_some_and(Status::is_for_another_member) {
            // Go's gRPC client then resends the call by itself (RFC 9113, section 8.7), whereas it
            // would report an error status. It resends only once, so it must first learn to avoid
            // this connection.
            connection.close_soon();
            connection.has_sent_goaway.wait().await;
            respond.send_reset(Reason::REFUSED_STREAM);
            return;
        }
        if is_streaming {
            // A call whose request was still arriving may be a stream that stays open for days.
            charge = account.charge_lasting(charge.bytes());
        }
        // An evicted connection is closed after this round, and must not grow until then.
        if !account.is_evicted() {
            // This fails only if the client has reset the stream or disconnected.
            let _sent = send_response(response, &mut respond, account).await;
        }
    };
    tokio::select! {
        biased;
        () = answer => {}
        Some(()) = futures_util::future::OptionFuture::from(rest) => {}
    }
}

/// Sets up a request body that arrives in several pieces. Returns the body and a future that feeds
/// it.
///
/// The caller must poll the future for as long as the call runs. The future never completes.
fn receive(
    mut stream: RecvStream,
    first: Bytes,
    account: &Arc<Account>,
) -> (Body, Option<futures_util::future::BoxFuture<'_, ()>>) {
    let (pieces, mut received) = mpsc::unbounded_channel::<(Bytes, Charge)>();
    let mut window = stream.flow_control().clone();
    let fill = async move {
        let mut piece = first;
        let is_reset = loop {
            let charge = account.charge(PIECE_BYTES + piece.len());
            if piece.len() < COPIED_BYTES_MAX {
                piece = Bytes::copy_from_slice(&piece);
            }
            if pieces.send((piece, charge)).is_err() {
                break false;
            }
            match stream.data().await {
                Some(Ok(next)) => piece = next,
                end => break end.is_some(),
            }
        };
        // If the client reset the stream, keep the channel open, so that the handler cannot mistake
        // a truncated body for a complete one.
        let _open = is_reset.then_some(pieces);
        drop(stream);
        pending().await
    };
    let body = stream::poll_fn(move |context| {
        let Some((piece, _)) = ready!(received.poll_recv(context)) else {
            return Poll::Ready(None);
        };
        // This fails only if the stream is closed, and then needs no window.
        let _released = window.release_capacity(piece.len());
        Poll::Ready(Some(Ok::<_, Infallible>(piece)))
    });
    (Body::from_stream(body), Some(Box::pin(fill)))
}

/// Sends a response chunk by chunk, with backpressure from the client. Fails if the client resets
/// the stream.
async fn send_response(
    response: Response,
    respond: &mut SendResponse<BodyChunk>,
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
        let mut chunk = match frame {
            Some(Ok(frame)) => match frame.into_data() {
                Ok(chunk) => chunk,
                Err(trailers) => {
                    return stream.send_trailers(trailers.into_trailers().unwrap_or_default());
                }
            },
            Some(Err(_)) => {
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            None => return stream.send_data(BodyChunk::default(), true),
        };
        if chunk.charge.is_none() {
            let bytes = PIECE_BYTES + chunk.remaining();
            chunk = chunk.with_charge(account.charge_buffer(bytes));
        }
        if !is_first {
            wait_for_capacity(&mut stream).await?;
        }
        is_first = false;
        stream.send_data(chunk, false)?;
    }
}

/// Waits until the client has read most of the data sent so far, so that the stream can accept
/// more.
async fn wait_for_capacity(stream: &mut SendStream<BodyChunk>) -> Result<(), h2::Error> {
    stream.reserve_capacity(1);
    while stream.capacity() == 0 {
        poll_fn(|context| stream.poll_capacity(context)).await.ok_or(Reason::CANCEL)??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the output of a round in which each poll of the calls produces `bytes`.
    fn output_of_round(bytes: usize) -> usize {
        let (mut before, mut produced) = (None, 0);
        while has_more_to_send(before.replace(produced), produced) {
            produced += bytes;
        }
        produced
    }

    #[test]
    fn a_round_sends_more_events_than_the_writers_can_cause_in_theirs() {
        assert_eq!(output_of_round(SEND_BUFFER_BYTES), 8 * ROUND_BYTES);
        assert_eq!(output_of_round(1024), 1024, "short responses need only one poll");
    }
}
