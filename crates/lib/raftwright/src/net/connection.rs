//! An established connection: a socket, its queue of outgoing bytes, and the tasks that serve it.
//!
//! The reactor (the node's event loop) must never block on a socket, and a fast sender must not be
//! able to fill its memory. The work on a connection is therefore split three ways:
//!
//! - A [reader](super::reader) task delivers the frames from one read to the reactor, and pauses
//!   until the reactor has processed them. This backpressure limits each connection to one batch of
//!   frames in memory.
//! - The reactor queues outgoing frames and writes them to the socket once per cycle.
//! - If the socket's send buffer fills up, a flusher task writes the rest in the background.
//!
//! The connection also tracks how far log entries have been written, so that a leader can tell a
//! slow peer from a dead one. For example, if the leader sends entry 7, which is 32 MiB:
//!
//! ```text
//! step                                      take_sent() returns
//! push(frame, Some((6, 7)))                 None
//! flush() writes 2 MiB and returns Blocked  (6, 2 MiB)
//! the flusher task writes another 10 MiB    (6, 12 MiB)
//! the flusher task writes the rest          (7, 0)
//! ```

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{io, mem};

use bytes::{Bytes, BytesMut};
use raftwright_core::Index;
use raftwright_protocol::wire::EncodedFrame;
use raftwright_replica::server::ConnectionId;
use tokio::sync::{Notify, mpsc};
use tokio::task::AbortHandle;
use tokio::time::timeout;

use crate::budget::{Account, Charge, ConnectionPermit};
use crate::event::ReactorEvent;
use crate::net::handshake_socket::HandshakeSocket;
use crate::net::reader::read;
use crate::net::transport::Transport;
use crate::observe::{AtomicCounters, add, count};
use crate::threads::lock;

/// Slices smaller than this many bytes are copied into a shared buffer, so that a vectored write
/// gets a few large slices instead of many tiny ones.
const SMALL_SLICE_BYTES: usize = 2048;

/// Approximate memory use of an idle connection, in bytes.
pub(super) const CONNECTION_BYTES: usize = 16 * 1024;

/// The buffer for small slices is reused in the next cycle only if its capacity is at most this
/// many bytes.
const SMALL_BUFFER_BYTES_MAX: usize = 64 * 1024;

/// Bytes of responses that a client may leave unread until the budget needs the memory.
const UNREAD_BYTES_ALLOWED: usize = 256 * 1024;

/// A client with a larger backlog is disconnected if its socket stays full for this long. Its
/// backlog makes the server reject other clients' large reads well before the budget would evict it.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(20);

/// An open connection of a node or a client: a socket and its queue of outgoing bytes.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    pub(crate) transport: Transport,
    outbox: Mutex<Outbox>,
    /// Wakes the reader task when its last frames have been processed.
    pub(crate) may_read: Notify,
    /// Wakes the flusher task when the socket is full.
    must_flush: Notify,
    /// Set while the flusher task is writing the rest of the outbox.
    flushing: Flag,
    /// Set if the reactor must flush this connection at the end of its current cycle.
    pub(crate) flush_pending: Flag,
    /// Set once the remote end has been accepted and is allowed to send large frames.
    pub(crate) trusted: Flag,
    /// Set if the remote end is a client rather than a server.
    pub(crate) is_client: Flag,
    /// The budget permit of an inbound connection. It is released when the connection closes, or
    /// when the remote end identifies itself as a server.
    permit: Weak<ConnectionPermit>,
    /// Notified when the remote end identifies itself as a server, which releases the permit.
    pub(crate) found_member: Notify,
    pub(crate) counters: Arc<AtomicCounters>,
    /// The tasks that [`Self::close`] aborts.
    tasks: Mutex<Vec<AbortHandle>>,
}

/// A boolean flag that can be set through a shared reference. Only one thread at a time uses a
/// connection, so relaxed ordering is enough.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, value: bool) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// Sets the flag and returns its previous value.
    pub(crate) fn replace(&self, value: bool) -> bool {
        let before = self.get();
        self.set(value);
        before
    }
}

/// The outgoing bytes of a connection, and the positions of the log entries within them.
#[derive(Debug, Default)]
struct Outbox {
    slices: VecDeque<Bytes>,
    /// Small slices, copied together. They are written after `slices`.
    small: BytesMut,
    /// Number of bytes that are queued but not yet written.
    waiting: usize,
    /// Charges the queued bytes to the client's memory account. `None` for other connections.
    charge: Option<Charge>,
    /// Total bytes written to the socket since the connection was opened.
    written: u64,
    /// Total bytes queued since the connection was opened.
    queued: u64,
    /// The queued frames that contain log entries, oldest first.
    marks: VecDeque<EntryRangeMark>,
    /// Progress in sending log entries. `(index, bytes)` means that all entries up to `index` have
    /// been written to the socket, plus `bytes` bytes of the following frame of entries.
    sent: (Index, u64),
    /// The value of `sent` that [`Connection::take_sent`] last returned.
    reported: (Index, u64),
}

/// The position of a frame of log entries in the outgoing byte stream.
#[derive(Clone, Copy, Debug)]
struct EntryRangeMark {
    /// Stream offset of the first byte of the frame.
    start: u64,
    /// Stream offset just past the last byte of the frame.
    end: u64,
    /// Index of the entry that precedes the frame's first entry.
    prev: Index,
    /// Index of the frame's last entry.
    through: Index,
}

/// The result of writing a connection's queued bytes to its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlushResult {
    /// All queued bytes were written.
    All,
    /// The socket's send buffer is full. The flusher task will write the rest.
    Blocked,
    /// The write failed because the socket is broken.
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

    /// Appends the accumulated small slices to the queue as a single slice. Unless the buffer has
    /// grown large, its memory is reused once the slice has been written.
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
    /// Takes ownership of a socket and starts its reader and flusher tasks. Received frames are
    /// sent to `incoming` as [`ReactorEvent::Frames`].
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
            let keeper =
                tokio::spawn(hold_permit_until_evicted(Arc::clone(&connection), permit, incoming));
            tasks.push(keeper.abort_handle());
        }
        *lock(&connection.tasks) = tasks;
        connection
    }

    /// Marks the remote end as a client. For an inbound connection, this also upgrades the permit
    /// to a client permit and returns the connection's memory account.
    pub(crate) fn become_client(&self) -> Option<Arc<Account>> {
        self.is_client.set(true);
        let permit = self.permit.upgrade()?;
        // At the connection limit, the client is served until a newer connection displaces it, so that
        // an operator can still ask for the diagnosis, which reports the limit.
        let _upgraded = permit.authenticate();
        lock(&self.outbox).charge = Some(permit.account().charge_buffer(0));
        Some(Arc::clone(permit.account()))
    }

    /// Adds `bytes` to `counter` if the remote end is known to be a server.
    pub(crate) fn count_peer_bytes(&self, counter: &AtomicU64, bytes: usize) {
        if self.trusted.get() && !self.is_client.get() {
            add(counter, bytes as u64);
        }
    }

    /// Lets the reader task continue after its last batch of frames has been processed.
    pub(crate) fn resume(&self) {
        self.may_read.notify_one();
    }

    /// Queues a frame to be written to the socket.
    ///
    /// If the frame carries log entries, `entries` holds the index that precedes the first entry
    /// and the index of the last entry.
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

    /// Returns the number of queued bytes that have not been written to the socket yet.
    pub(crate) fn waiting(&self) -> usize {
        lock(&self.outbox).waiting
    }

    /// Writes as many queued bytes as the socket accepts without blocking.
    pub(crate) fn flush(&self) -> FlushResult {
        let mut outbox = lock(&self.outbox);
        let before = outbox.waiting;
        let result = self.write_waiting(&mut outbox);
        let waiting = outbox.waiting;
        if let Some(charge) = &mut outbox.charge {
            charge.set(waiting);
            charge.await_client(waiting > 0);
            charge.count_transferred(before - waiting);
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

    /// Returns the progress in sending log entries, or `None` if it has not changed since the last
    /// call.
    ///
    /// `(index, bytes)` means that all entries up to `index` have been written to the socket, plus
    /// `bytes` bytes of the following frame of entries.
    pub(crate) fn take_sent(&self) -> Option<(Index, u64)> {
        let mut outbox = lock(&self.outbox);
        let written = outbox.written;
        while let Some(mark) = outbox.marks.pop_front_if(|mark| mark.end <= written) {
            outbox.sent = (mark.through, 0);
        }
        if let Some(mark) = outbox.marks.front().copied()
            && mark.start < written
        {
            outbox.sent = (mark.prev, written - mark.start);
        }

        if outbox.sent == outbox.reported {
            return None;
        }
        outbox.reported = outbox.sent;
        Some(outbox.sent)
    }

    /// Sets the TCP user timeout: the connection fails if the remote end accepts no data for
    /// `time_limit`.
    pub(crate) fn set_user_timeout(&self, time_limit: Duration) {
        // This can only fail if the socket is already broken.
        let _set = crate::system::set_user_timeout(&*self.transport.socket(), time_limit);
    }

    /// Returns how many packets with data this connection has sent, and how many of them were lost.
    /// Returns `None` if the operating system does not say.
    pub(crate) fn packet_counts(&self) -> Option<(u64, u64)> {
        // This fails only for a broken socket, which its reader reports.
        let local = self.transport.socket().local_addr().ok()?.as_socket()?;
        crate::system::packet_counts(local, self.remote_address()?)
    }

    /// Returns the address of the other end, unless the socket is broken.
    pub(crate) fn remote_address(&self) -> Option<std::net::SocketAddr> {
        // The reader of the socket reports the error.
        self.transport.socket().peer_addr().ok()?.as_socket()
    }

    /// Raises the size limit for received frames. Called once the remote end has been identified.
    pub(crate) fn allow_large_frames(&self) {
        self.trusted.set(true);
    }

    /// Aborts the connection's tasks. The socket is closed when the last reference to the
    /// connection is dropped.
    pub(crate) fn close(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
    }
}

/// Yields to the runtime so that the reader tasks can deliver data that has already arrived.
///
/// This takes two yields. During the first, the runtime polls the OS for readable sockets. During
/// the second, the reader tasks run.
pub(crate) async fn let_readers_deliver() {
    for _ in 0..2 {
        tokio::task::yield_now().await;
    }
}

/// Runs as a task that holds the permit of an inbound connection. If the connection is evicted,
/// the task asks the reactor to close it.
///
/// The permit is released early if the remote end is a server, because the budget reserves separate
/// file descriptors for members.
async fn hold_permit_until_evicted(
    connection: Arc<Connection>,
    permit: Arc<ConnectionPermit>,
    incoming: mpsc::UnboundedSender<ReactorEvent>,
) {
    let _guard = permit.account().charge_lasting(CONNECTION_BYTES);
    tokio::select! {
        biased;
        () = connection.found_member.notified() => {}
        () = permit.evicted() => {
            // The reactor outlives its connections.
            let _sent = incoming.send(ReactorEvent::Cut(connection.id));
            if !permit.account().is_authenticated() {
                let _sent = incoming.send(ReactorEvent::ConnectionLimit);
            }
        }
    }
}

/// Runs as the flusher task. Whenever a write finds the socket full, this task writes the remaining
/// bytes as the socket becomes writable.
async fn flush(connection: Arc<Connection>, incoming: mpsc::UnboundedSender<ReactorEvent>) {
    loop {
        connection.must_flush.notified().await;
        loop {
            let is_bounded =
                connection.is_client.get() && connection.waiting() > UNREAD_BYTES_ALLOWED;
            let writable = connection.transport.writable();
            let writable = if is_bounded {
                timeout(UNREAD_TIMEOUT, writable).await.unwrap_or_else(|_| {
                    let what = "client has stopped reading its responses";
                    Err(io::Error::new(io::ErrorKind::InvalidData, what))
                })
            } else {
                writable.await
            };
            if let Err(error) = writable {
                // The reader task reports broken sockets, but only this task can detect a client
                // that has stopped reading.
                if is_bounded {
                    let _sent =
                        incoming.send(ReactorEvent::Closed { connection: connection.id, error });
                }
                return;
            }

            if connection.flush() != FlushResult::Blocked {
                break;
            }
            // Report partial progress. A large frame takes a long time on a slow link, and the
            // remote end counts as alive as long as it accepts bytes.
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

    /// Returns an inbound connection, the remote end of its socket, and its event queue.
    async fn pair(budget: Option<&Arc<Budget>>) -> Pair {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let other = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        let (sender, incoming) = mpsc::unbounded_channel();
        let permit = match budget {
            Some(budget) => budget.admit(&stream, peer.ip()).await,
            None => None,
        };
        let socket =
            HandshakeSocket { permit, ..HandshakeSocket::new(Transport::plain(stream)).unwrap() };
        (Connection::start(ConnectionId(1), socket, sender, Arc::default()), other, incoming)
    }

    #[tokio::test]
    async fn buffered_frames_are_delivered_before_an_expired_deadline_is_handled() {
        let (_connection, mut other, mut incoming) = pair(None).await;
        let_readers_deliver().await;
        // Simulate a stalled thread: the leader's message arrives and the deadline passes before
        // the runtime gets to poll anything.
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
    async fn partial_writes_of_a_large_entry_are_reported_as_progress() {
        let (connection, mut other, mut incoming) = pair(None).await;
        let size = 32 * 1024 * 1024;
        let frame =
            EncodedFrame { head: Bytes::from_static(b"head"), trailer: vec![vec![0; size].into()] };
        connection.push(frame, Some((Index(6), Index(7))));
        assert_eq!(connection.flush(), FlushResult::Blocked);
        let mut reported = vec![connection.take_sent().unwrap()];
        other.set_nonblocking(true).unwrap();
        let mut bytes = vec![0; 64 * 1024];
        // Read in small steps, so that the entry has to be written in many pieces.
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

    /// Returns a connection whose remote end has sent a hello, and the first resulting event.
    async fn greeted(role: Role, budget: &Arc<Budget>) -> (Pair, ReactorEvent) {
        let (connection, mut other, mut incoming) = pair(Some(budget)).await;
        let hello = Hello {
            protocol: Protocols::OURS,
            role,
            from: PeerIdentity::default(),
            to: ExpectedIdentity::default(),
        };
        for slice in Frame::Hello(hello).encode().slices() {
            other.write_all(slice).unwrap();
        }
        let event = incoming.recv().await.unwrap();
        ((connection, other, incoming), event)
    }

    #[tokio::test]
    async fn members_and_operators_can_connect_when_the_client_limit_is_reached() {
        let budget = Budget::new(1 << 20, usize::MAX);
        let _other_clients = budget.account().charge_lasting(800 << 10);
        for role in [Role::Peer, Role::Snapshot] {
            let (_pair, event) = greeted(role, &budget).await;
            assert!(matches!(event, ReactorEvent::Frames { .. }), "{event:?}");
            let_readers_deliver().await;
            assert_eq!(budget.connection_counts(), (0, 0));
        }
        let (_pair, event) = greeted(Role::Client, &budget).await;
        assert!(matches!(event, ReactorEvent::Frames { .. }), "{event:?}");
        assert_eq!(budget.connection_counts(), (0, 1));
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
        for _ in 0..32 {
            connection.push(long(vec![0; 1 << 20]).encode(), None);
        }
        assert_eq!(connection.flush(), FlushResult::Blocked);
        assert!(budget.bytes() > (1 << 20) + connection.waiting());
        connection.close();
        drop(connection);
        while budget.bytes() > 0 {
            let_readers_deliver().await;
        }
    }

    #[tokio::test]
    async fn a_client_that_trickles_a_frame_is_evicted_when_its_memory_is_needed() {
        let budget = Budget::new(2 << 20, usize::MAX);
        let ((connection, mut other, _incoming), _) = greeted(Role::Client, &budget).await;
        connection.allow_large_frames();
        connection.resume();
        let long = Frame::SnapshotChunk { offset: 0, bytes: vec![0; 1 << 20].into() };
        other.write_all(&long.encode().head).unwrap();
        while budget.bytes() < 1 << 20 {
            let_readers_deliver().await;
        }

        let began = Instant::now();
        let mut pace = tokio::time::interval(Duration::from_millis(100));
        while budget.evictions() == 0 {
            assert!(began.elapsed().as_secs() < 30, "single bytes count as progress");
            pace.tick().await;
            other.write_all(&[0]).unwrap();
            budget.account().check_room(1 << 20).unwrap();
        }
    }

    #[tokio::test]
    async fn a_large_frame_is_reported_while_it_arrives() {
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
        // Send the large frame one byte at a time, and let the reader run after each byte.
        for byte in long.slices().flatten() {
            other.write_all(&[*byte]).unwrap();
            let_readers_deliver().await;
            if let Ok(heard) = incoming.try_recv() {
                return assert!(matches!(heard, ReactorEvent::Arriving { .. }), "{heard:?}");
            }
        }
        panic!("the partial frame was never reported");
    }
}
