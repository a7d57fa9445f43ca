//! Reads frames from a socket, and limits the memory that clients' frames take.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftwright_protocol::hello::Role;
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame, FrameDecoder};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout_at};

use crate::budget::{Account, Charge, ConnectionLimit};
use crate::event::ReactorEvent;
use crate::net::connection::Connection;
use crate::net::handshake_socket::{READ_BYTES_MIN, decode_next_frame, invalid_data_error};
use crate::net::transport::Transport;
use crate::observe::count;

/// Largest buffer space for one read, in bytes. After a read that filled its space, the next one
/// gets twice as much. So many connections take little memory, and busy ones need few system calls.
const READ_BYTES_MAX: usize = 256 * 1024;

/// Frames that are decoded at once. The others stay encoded, because that takes less memory.
const FRAMES_MAX: usize = 1024;

/// Shortest time between two reports that a long frame is arriving. The shortest election timeout
/// is a few times as long.
const ARRIVING_EVERY: Duration = Duration::from_millis(10);

/// Bytes of answers that a client may leave unread without a time limit.
pub(crate) const FREE_BYTES: usize = 256 * 1024;

/// Pause after which a client that is over its share of the budget asks again.
const BUDGET_RETRY: Duration = Duration::from_millis(10);

/// Bytes that a client must move in every [`PACE_TIME`] while it sends a frame, or has many answers
/// to read. Otherwise its connection is closed, because it keeps memory that others need.
const PACE_BYTES: usize = 64 * 1024;
const PACE_TIME: Duration = Duration::from_secs(10);

/// Measures the speed of a transfer on a socket, to detect a client that is too slow.
#[derive(Debug, Default)]
pub(crate) struct TransferSpeed {
    /// Start of the current interval, and the bytes moved since then.
    since: Option<Instant>,
    bytes: usize,
}

/// Limits for a client's frames that have arrived only in part.
struct PartialFrameLimits {
    /// Charges for the frame that has begun, and for the space to read into.
    frame: Charge,
    buffer: Charge,
    /// Bytes of a frame for which the client waits, at most.
    awaited_max: usize,
    pace: TransferSpeed,
}

impl TransferSpeed {
    /// Counts bytes that a client has sent or taken.
    pub(crate) const fn count_moved_bytes(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Waits until a socket is ready. Returns an error if the client at the other end is too slow.
    pub(crate) async fn wait_at_minimum_speed(
        &mut self,
        ready: impl Future<Output = io::Result<()>>,
        doing: &str,
    ) -> io::Result<()> {
        let mut ready = std::pin::pin!(ready);
        loop {
            let since = *self.since.get_or_insert_with(Instant::now);
            let outcome = timeout_at((since + PACE_TIME).into(), &mut ready).await;
            if since.elapsed() >= PACE_TIME {
                if self.bytes < PACE_BYTES {
                    let limit = PACE_BYTES >> 10;
                    let seconds = PACE_TIME.as_secs();
                    let what = format!("it {doing} at less than {limit} KiB in {seconds} s");
                    return Err(io::Error::new(io::ErrorKind::InvalidData, what));
                }
                *self = Self::default();
            }
            if let Ok(outcome) = outcome {
                return outcome;
            }
        }
    }
}

impl PartialFrameLimits {
    fn new(account: &Arc<Account>) -> Self {
        let frame = account.empty_charge();
        let buffer = account.empty_charge();
        // A small budget must not make the longest frame wait for ever.
        let awaited_max = account.budget().bytes_max() / 8;
        Self { frame, buffer, awaited_max, pace: TransferSpeed::default() }
    }

    /// Waits for more bytes of a client's frame of this size. The size is zero if no frame has
    /// begun. A client that is over its share is not read.
    async fn readable(&mut self, stream: &Transport, begun_bytes: usize) -> io::Result<()> {
        if begun_bytes == 0 {
            return stream.readable().await;
        }
        if begun_bytes > self.frame.bytes().max(READ_BYTES_MIN) {
            while self.frame.resize(begun_bytes.min(self.awaited_max)).is_err() {
                sleep(BUDGET_RETRY).await;
            }
            self.frame.set(begun_bytes);
            self.pace = TransferSpeed::default();
        }
        self.pace.wait_at_minimum_speed(stream.readable(), "sends a request").await
    }

    /// Counts the bytes of a read. Returns the buffer space for the next one: `room`, if the client may have it.
    fn count_read(&mut self, bytes_read: usize, room: usize) -> usize {
        self.pace.count_moved_bytes(bytes_read);
        let _resized = self.buffer.resize(room);
        self.buffer.bytes().max(READ_BYTES_MIN)
    }

    /// Releases the charge for a frame, because all complete frames are processed.
    fn release_budget(&mut self) {
        self.frame.set(0);
        self.pace = TransferSpeed::default();
    }
}

/// Returns the buffer space for the next read from a socket, given the space and the received bytes
/// of the last one.
fn next_buffer_size(room: usize, bytes_read: usize) -> usize {
    if bytes_read >= room {
        READ_BYTES_MAX.min(2 * room)
    } else if bytes_read < room / 4 {
        READ_BYTES_MIN.max(room / 2)
    } else {
        room
    }
}

/// Gives a connection the role in its hello, if that is among the frames. Returns the account of a client.
fn apply_hello_role(
    connection: &Connection,
    frames: &[Frame],
) -> Result<Option<Arc<Account>>, ConnectionLimit> {
    let role = |frame: &Frame| match frame {
        Frame::Hello(hello) => Some(hello.role),
        Frame::DialledBack { .. } => Some(Role::Peer),
        _ => None,
    };
    match frames.iter().find_map(role) {
        Some(Role::Client) => return connection.become_client(),
        Some(_) => connection.found_member.notify_one(),
        None => {}
    }
    Ok(None)
}

/// Takes the complete frames, up to the limit. Those before an invalid one still count.
fn decode_frames(decoder: &mut FrameDecoder, frames: &mut Vec<Frame>) -> io::Result<()> {
    while frames.len() < FRAMES_MAX
        && let Some(frame) = decode_next_frame(decoder).map_err(invalid_data_error)?
    {
        frames.push(frame);
    }
    Ok(())
}

/// Reads frames from a connection until it ends, and passes them to the reactor.
pub(crate) async fn read(
    connection: Arc<Connection>,
    mut decoder: FrameDecoder,
    incoming: mpsc::UnboundedSender<ReactorEvent>,
) {
    let id = connection.id;
    // Expected number of frames: as many as the last time.
    let mut expected_frames = 1;
    let mut room = READ_BYTES_MIN;
    let mut has_new_bytes = false;
    let mut reported_at = Instant::now();
    let mut limits = None;
    let error = loop {
        if connection.trusted.get() {
            decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        }
        let mut frames = Vec::with_capacity(expected_frames);
        let protocol_error = decode_frames(&mut decoder, &mut frames).err();
        if !connection.trusted.get() && !connection.is_client.get() {
            match apply_hello_role(&connection, &frames) {
                Ok(account) => limits = account.as_ref().map(PartialFrameLimits::new),
                Err(limit) => {
                    let _sent = incoming.send(ReactorEvent::ConnectionLimit);
                    break io::Error::other(limit);
                }
            }
        }

        let count_of_frames = frames.len();
        if count_of_frames > 0 {
            expected_frames = count_of_frames;
            // The reactor outlives its connections.
            let _sent = incoming.send(ReactorEvent::Frames { connection: id, frames });
            // This wait keeps a connection from having more than one batch in memory.
            connection.may_read.notified().await;
            if let Some(limits) = &mut limits {
                limits.release_budget();
            }
        } else if has_new_bytes && reported_at.elapsed() >= ARRIVING_EVERY {
            reported_at = Instant::now();
            let _sent = incoming.send(ReactorEvent::Arriving { connection: id });
        }
        has_new_bytes = false;
        if let Some(error) = protocol_error {
            break error;
        }
        // The decoder may hold more frames, for which the socket does not become readable.
        if count_of_frames == FRAMES_MAX {
            continue;
        }

        let readable = match &mut limits {
            Some(limits) => {
                limits.readable(&connection.transport, decoder.incoming_frame_bytes()).await
            }
            None => connection.transport.readable().await,
        };
        if let Err(error) = readable {
            break error;
        }
        match connection.transport.read_some(&mut decoder, room) {
            Ok(0) => {}
            Ok(bytes_read) => {
                count(&connection.counters.socket_reads);
                connection.count_peer_bytes(&connection.counters.peer_bytes_received, bytes_read);
                room = next_buffer_size(room, bytes_read);
                has_new_bytes = true;
                if let Some(limits) = &mut limits {
                    room = limits.count_read(bytes_read, room);
                }
            }
            Err(error) => break error,
        }
    };
    let _sent = incoming.send(ReactorEvent::Closed { connection: id, error });
}
