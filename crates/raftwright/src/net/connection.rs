//! One socket: received bytes become frames, and frames to send wait in one queue.
//!
//! A [reader](super::reader) task delivers the frames of one read, and then waits until the reactor
//! has processed them. So a connection never has more than one batch in memory. The reactor itself
//! writes, once per cycle; a flusher task writes what a full socket leaves.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{io, mem};

use bytes::{Bytes, BytesMut};
use raftwright_core::Index;
use raftwright_protocol::wire::EncodedFrame;
use raftwright_server::server::binding::ConnectionId;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;

use crate::budget::{Account, Charge, ConnectionLimit, ConnectionPermit};
use crate::event::ReactorEvent;
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::reader::{FREE_BYTES, TransferSpeed, read};
use crate::net::transport::Transport;
use crate::observe::{AtomicCounters, add, count};
use crate::threads::lock;

/// Size in bytes below which slices are copied into one buffer, so that the system gets few large
/// pieces.
const SMALL_SLICE_BYTES: usize = 2048;

/// Capacity in bytes above which a buffer is not kept for the next cycle.
const SMALL_BUFFER_BYTES_MAX: usize = 64 * 1024;

/// An open connection of a node or a client: a socket, with the bytes that wait to be written to
/// it.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    pub(crate) transport: Transport,
    outbox: Mutex<Outbox>,
    /// Wakes the reader task when its last frames have been processed.
    pub(crate) may_read: Notify,
    /// Wakes the flusher task when the socket is full.
    must_flush: Notify,
    /// The flusher task is writing the rest of the outbox.
    flushing: Flag,
    /// The reactor must write to this connection at the end of its cycle.
    pub(crate) flush_pending: Flag,
    /// The other end is accepted, and may send large frames.
    pub(crate) trusted: Flag,
    /// The other end is a client.
    pub(crate) is_client: Flag,
    /// Permit of an inbound connection, until it ends or turns out to be that of a member.
    permit: Weak<ConnectionPermit>,
    /// Notified when the other end turns out to be a server, which releases the permit.
    pub(crate) found_member: Notify,
    pub(crate) counters: Arc<AtomicCounters>,
    /// The tasks that [`Self::close`] aborts.
    tasks: Mutex<Vec<AbortHandle>>,
}

/// A flag of a connection. Only one thread at a time uses it, so relaxed ordering is enough.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, value: bool) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Sets the flag, and returns its previous value.
    pub(crate) fn replace(&self, value: bool) -> bool {
        let before = self.get();
        self.set(value);
        before
    }
}

/// Bytes that wait to be written to a socket, with the positions of the log entries in them.
#[derive(Debug, Default)]
struct Outbox {
    slices: VecDeque<Bytes>,
    /// Small slices, to be written after `slices`.
    small: BytesMut,
    waiting: usize,
    /// Charge for the waiting bytes, if they are for a client. The server limits them.
    charge: Option<Charge>,
    /// Bytes written and bytes queued since the connection began.
    written: u64,
    queued: u64,
    /// Positions in the stream at which entries begin and end.
    marks: VecDeque<EntryRangeMark>,
    /// Progress of sent entries, as last seen and as last reported: the index up to which the
    /// socket has taken all entries, and the bytes that it has taken of the following ones.
    sent: (Index, u64),
    reported: (Index, u64),
}

/// Position of log entries in the bytes that are written to a socket.
#[derive(Clone, Copy, Debug)]
struct EntryRangeMark {
    start: u64,
    end: u64,
    /// Index before the first entry of this range, and index of the last one.
    prev: Index,
    through: Index,
}

/// Result of writing a connection's waiting bytes to its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushResult {
    /// No bytes wait any more.
    All,
    /// The socket is full; the flusher task continues.
    Blocked,
    /// The socket is broken; the reader task reports it.
    Broken,
}

impl Outbox {
    /// Queues bytes to be written to the socket.
    fn push(&mut self, slice: Bytes) {
        self.waiting += slice.len();
        self.queued += slice.len() as u64;
        if slice.len() < SMALL_SLICE_BYTES {
            self.small.extend_from_slice(&slice);
        } else {
            self.finish_small_slices();
            self.slices.push_back(slice);
        }
    }

    /// Moves the buffer of small slices to the queue for the socket, as one slice. Unless the
    /// buffer is large, its memory is used again once it is written.
    fn finish_small_slices(&mut self) {
        if self.small.is_empty() {
            return;
        }
        let keep = self.small.capacity() <= SMALL_BUFFER_BYTES_MAX;
        let small = if keep { self.small.split() } else { mem::take(&mut self.small) };
        self.slices.push_back(small.freeze());
    }
}

impl Connection {
    /// Takes over a socket, and starts the tasks that read from it and write to it. From now on its
    /// frames arrive as [`ReactorEvent::Frames`].
    pub(crate) fn start(
        id: ConnectionId,
        socket: HandshakeSocket,
        incoming: mpsc::UnboundedSender<ReactorEvent>,
        counters: Arc<AtomicCounters>,
    ) -> Arc<Self> {
        let HandshakeSocket { transport, decoder, permit } = socket;
        let permit = permit.map(Arc::new);
        let connection = Arc::new(Self {
            id,
            transport,
            outbox: Mutex::default(),
            may_read: Notify::new(),
            must_flush: Notify::new(),
            flushing: Flag::default(),
            flush_pending: Flag::default(),
            trusted: Flag::default(),
            is_client: Flag::default(),
            permit: permit.as_ref().map(Arc::downgrade).unwrap_or_default(),
            found_member: Notify::new(),
            counters,
            tasks: Mutex::default(),
        });

        let reader = tokio::spawn(read(Arc::clone(&connection), decoder, incoming.clone()));
        let flusher = tokio::spawn(flush(Arc::clone(&connection), incoming.clone()));
        let mut tasks = vec![reader.abort_handle(), flusher.abort_handle()];
        if let Some(permit) = permit {
            let keeper = tokio::spawn(hold_permit_until_displaced(
                Arc::clone(&connection),
                permit,
                incoming,
            ));
            tasks.push(keeper.abort_handle());
        }
        *lock(&connection.tasks) = tasks;
        connection
    }

    /// Makes this the connection of a client. Returns the account for its memory, if it is inbound.
    pub(crate) fn become_client(&self) -> Result<Option<Arc<Account>>, ConnectionLimit> {
        self.is_client.set(true);
        let Some(permit) = self.permit.upgrade() else { return Ok(None) };
        permit.authenticate()?;
        lock(&self.outbox).charge = Some(permit.account().empty_charge());
        Ok(Some(Arc::clone(permit.account())))
    }

    /// Adds bytes to a counter if the other end is known to be a server.
    pub(crate) fn count_peer_bytes(&self, counter: &AtomicU64, bytes: usize) {
        if self.trusted.get() && !self.is_client.get() {
            add(counter, bytes as u64);
        }
    }

    /// Allows the connection's reader task to read again.
    pub(crate) fn resume(&self) {
        self.may_read.notify_one();
    }

    /// Queues a frame to be written to the socket.
    /// If it ends with log entries, `entries` is the index before the first and that of the last.
    pub(crate) fn push(&self, frame: EncodedFrame, entries: Option<(Index, Index)>) {
        let mut outbox = lock(&self.outbox);
        let start = outbox.queued;
        for slice in frame.into_slices() {
            outbox.push(slice);
        }
        if let Some((prev, through)) = entries {
            let end = outbox.queued;
            outbox.marks.push_back(EntryRangeMark { start, end, prev, through });
        }
    }

    /// Returns the number of bytes that wait to be written to the socket.
    pub(crate) fn waiting(&self) -> usize {
        lock(&self.outbox).waiting
    }

    /// Writes as many of the waiting bytes as the socket takes.
    pub(crate) fn flush(&self) -> FlushResult {
        let mut outbox = lock(&self.outbox);
        let result = self.write_waiting(&mut outbox);
        let waiting = outbox.waiting;
        if let Some(charge) = &mut outbox.charge {
            charge.set(waiting);
        }
        result
    }

    fn write_waiting(&self, outbox: &mut Outbox) -> FlushResult {
        outbox.finish_small_slices();
        while outbox.waiting > 0 {
            match self.transport.write_some(&mut outbox.slices) {
                Ok(written) => {
                    count(&self.counters.socket_writes);
                    self.count_peer_bytes(&self.counters.peer_bytes_sent, written);
                    outbox.waiting -= written;
                    outbox.written += written as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    if !self.flushing.replace(true) {
                        self.must_flush.notify_one();
                    }
                    return FlushResult::Blocked;
                }
                Err(_) => return FlushResult::Broken,
            }
        }
        FlushResult::All
    }

    /// Returns the progress of sent log entries, if it has changed: the index up to which the
    /// socket has taken all entries, and the bytes that it has taken of the following ones.
    pub(crate) fn take_sent(&self) -> Option<(Index, u64)> {
        let mut outbox = lock(&self.outbox);
        let written = outbox.written;
        while let Some(mark) = outbox.marks.pop_front_if(|mark| mark.end <= written) {
            outbox.sent = (mark.through, 0);
        }
        if let Some(mark) = outbox.marks.front().copied().filter(|mark| mark.start < written) {
            outbox.sent = (mark.prev, written - mark.start);
        }

        if outbox.sent == outbox.reported {
            return None;
        }
        outbox.reported = outbox.sent;
        Some(outbox.sent)
    }

    /// Limits the time for which the other end may take none of the sent data; then the connection fails.
    pub(crate) fn set_user_timeout(&self, time_limit: Duration) {
        // An error means that the socket is broken already.
        let _set = crate::system::set_user_timeout(&*self.transport.socket(), time_limit);
    }

    /// Raises the limit on the size of received frames, once the other end is known.
    pub(crate) fn allow_large_frames(&self) {
        self.trusted.set(true);
    }

    /// Ends the tasks of the connection. Its socket is closed when the last reference to the
    /// connection is dropped.
    pub(crate) fn close(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
    }
}

/// Lets the reader tasks deliver what is in the sockets' buffers. During the first yield the
/// runtime asks the system which sockets are readable, during the second the readers run.
pub(crate) async fn let_readers_deliver() {
    for _ in 0..2 {
        tokio::task::yield_now().await;
    }
}

/// Keeps the permit of an inbound connection, and ends the connection if it is displaced. A member needs no permit:
/// file descriptors are reserved for it. Runs as a task.
async fn hold_permit_until_displaced(
    connection: Arc<Connection>,
    permit: Arc<ConnectionPermit>,
    incoming: mpsc::UnboundedSender<ReactorEvent>,
) {
    tokio::select! {
        biased;
        () = connection.found_member.notified() => {}
        () = permit.displaced() => {
            // The reactor outlives its connections.
            let _sent = incoming.send(ReactorEvent::ConnectionLimit);
            let _sent = incoming.send(ReactorEvent::Cut(connection.id));
        }
    }
}

/// Writes the waiting bytes of a connection whenever its socket takes more. Runs as a task.
async fn flush(connection: Arc<Connection>, incoming: mpsc::UnboundedSender<ReactorEvent>) {
    loop {
        connection.must_flush.notified().await;
        let mut pace = TransferSpeed::default();
        loop {
            // A client may leave a few bytes unread for as long as it likes.
            let is_bounded = connection.is_client.get() && connection.waiting() > FREE_BYTES;
            let writable = match is_bounded {
                true => {
                    pace.wait_at_minimum_speed(connection.transport.writable(), "takes its answers")
                        .await
                }
                false => connection.transport.writable().await,
            };
            if let Err(error) = writable {
                // The reader task reports a socket that is broken.
                if is_bounded {
                    let _sent =
                        incoming.send(ReactorEvent::Closed { connection: connection.id, error });
                }
                return;
            }

            let before = connection.waiting();
            if connection.flush() != FlushResult::Blocked {
                break;
            }
            pace.count_moved_bytes(before.saturating_sub(connection.waiting()));
            // A large frame takes time on a slow connection. As long as bytes move, the other end
            // is alive.
            let _sent = incoming.send(ReactorEvent::Wrote { connection: connection.id });
        }
        connection.flushing.set(false);
        let _sent = incoming.send(ReactorEvent::Drained { connection: connection.id });
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role};
    use raftwright_protocol::wire::Frame;
    use tokio::time::{Instant, sleep_until};

    use super::*;
    use crate::budget::Budget;

    type Pair = (Arc<Connection>, std::net::TcpStream, mpsc::UnboundedReceiver<ReactorEvent>);

    /// Returns a connection whose other end belongs to the test.
    async fn pair(budget: Option<&Arc<Budget>>) -> Pair {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let (sender, incoming) = mpsc::unbounded_channel();
        let permit = match budget {
            Some(budget) => budget.admit(&stream, peer.ip(), 1000).await,
            None => None,
        };
        let socket =
            HandshakeSocket { permit, ..HandshakeSocket::new(Transport::plain(stream)).unwrap() };
        (Connection::start(ConnectionId(1), socket, sender, Arc::default()), other, incoming)
    }

    #[tokio::test]
    async fn a_deadline_that_passed_comes_after_what_lies_in_the_sockets() {
        let (_connection, mut other, mut incoming) = pair(None).await;
        let_readers_deliver().await;
        // This thread stalls. Meanwhile the leader sends a message, and the deadline passes.
        let deadline = Instant::now() - Duration::from_millis(50);
        for slice in (Frame::Ping { nonce: 7 }).encode().slices() {
            other.write_all(slice).unwrap();
        }
        tokio::select! {
            biased;
            _ = incoming.recv() => panic!("nothing can have been read yet"),
            () = sleep_until(deadline) => {}
        }
        let_readers_deliver().await;
        assert!(matches!(
            incoming.try_recv(),
            Ok(ReactorEvent::Frames { connection: ConnectionId(1), .. })
        ));
    }

    #[tokio::test]
    async fn a_large_entry_that_moves_is_progress() {
        let (connection, mut other, mut incoming) = pair(None).await;
        let size = 32 * 1024 * 1024;
        let frame =
            EncodedFrame { head: Bytes::from_static(b"head"), trailer: vec![vec![0; size].into()] };
        connection.push(frame, Some((Index(6), Index(7))));
        assert_eq!(connection.flush(), FlushResult::Blocked);
        let mut reported = vec![connection.take_sent().unwrap()];
        other.set_nonblocking(true).unwrap();
        let mut bytes = vec![0; 64 * 1024];
        // Read in small steps, so that the socket can only take the entry in many.
        while connection.waiting() > 0 {
            if let Err(error) = other.read(&mut bytes) {
                assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
            }
            let_readers_deliver().await;
            while let Ok(ReactorEvent::Wrote { .. } | ReactorEvent::Drained { .. }) =
                incoming.try_recv()
            {
                reported.extend(connection.take_sent());
            }
        }
        assert_eq!(reported.pop(), Some((Index(7), 0)));
        assert!(reported.len() > 2, "{reported:?}");
        assert!(
            reported.is_sorted() && reported.iter().all(|(prev, _)| *prev == Index(6)),
            "{reported:?}"
        );
    }

    /// Returns a connection whose other end has said hello, and the first event that this causes.
    async fn greeted(role: Role, budget: &Arc<Budget>) -> (Pair, ReactorEvent) {
        let (connection, mut other, mut incoming) = pair(Some(budget)).await;
        let hello = Hello {
            protocol: Protocols::OURS,
            role,
            from: PeerIdentity::default(),
            to: ExpectedIdentity::default(),
            starts: Vec::new(),
        };
        for slice in Frame::Hello(hello).encode().slices() {
            other.write_all(slice).unwrap();
        }
        let event = incoming.recv().await.unwrap();
        ((connection, other, incoming), event)
    }

    #[tokio::test]
    async fn members_get_in_when_clients_have_no_place() {
        let budget = Budget::new(1000, usize::MAX);
        for role in [Role::Peer, Role::Snapshot] {
            let (_pair, event) = greeted(role, &budget).await;
            assert!(matches!(event, ReactorEvent::Frames { .. }), "{event:?}");
            let_readers_deliver().await;
            assert_eq!(budget.connection_counts(), (0, 0));
        }
        let ((_, _other, mut incoming), event) = greeted(Role::Client, &budget).await;
        assert!(matches!(event, ReactorEvent::ConnectionLimit), "{event:?}");
        assert!(matches!(incoming.recv().await, Some(ReactorEvent::Closed { .. })));
    }

    #[tokio::test]
    async fn partial_frames_and_unread_answers_are_charged() {
        let budget = Budget::new(1 << 30, usize::MAX);
        let ((connection, mut other, _incoming), _) = greeted(Role::Client, &budget).await;
        connection.allow_large_frames();
        connection.resume();
        let long = |bytes: Vec<u8>| Frame::SnapshotChunk { offset: 0, bytes: bytes.into() };
        other.write_all(&long(vec![0; 1 << 20]).encode().head).unwrap();
        while budget.bytes() < 1 << 20 {
            let_readers_deliver().await;
        }
        (0..32).for_each(|_| connection.push(long(vec![0; 1 << 20]).encode(), None));
        assert_eq!(connection.flush(), FlushResult::Blocked);
        assert!(budget.bytes() > (1 << 20) + connection.waiting());
        connection.close();
        drop(connection);
        while budget.bytes() > 0 {
            let_readers_deliver().await;
        }
    }

    #[tokio::test]
    async fn a_long_frame_is_heard_while_it_comes() {
        let (connection, mut other, mut incoming) = pair(None).await;
        connection.allow_large_frames();
        let nonce = Frame::Ping { nonce: 7 };
        let bytes = vec![0; 1 << 20];
        let long = Frame::SnapshotChunk { offset: 0, bytes: bytes.into() }.encode();
        for slice in nonce.encode().slices() {
            other.write_all(slice).unwrap();
        }
        assert!(matches!(incoming.recv().await, Some(ReactorEvent::Frames { .. })));
        connection.resume();
        // As slowly as it is read.
        for byte in long.slices().flatten() {
            other.write_all(&[*byte]).unwrap();
            let_readers_deliver().await;
            if let Ok(heard) = incoming.try_recv() {
                return assert!(matches!(heard, ReactorEvent::Arriving { .. }), "{heard:?}");
            }
        }
        panic!("nothing was said of it");
    }
}
