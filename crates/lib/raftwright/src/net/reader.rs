//! The reader task of a connection. It decodes frames from the socket and passes them to the
//! reactor (the node's event loop).
//!
//! A client must not be able to exhaust the server's memory by starting large requests and never
//! finishing them. For example, when a client begins to send a 1 MiB frame:
//!
//! 1. The reader learns the size from the frame's header and charges 1 MiB to the client's
//!    [`Account`]. If memory is short, the reader first waits for its turn.
//! 2. If the client then stalls, the budget closes its connection when the memory is needed.
//! 3. The charge is released when the reactor has processed the frame.
//!
//! These limits do not apply to connections between members.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftwright_protocol::hello::Role;
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame, FrameDecoder};
use tokio::sync::mpsc;

use crate::budget::{Account, Charge};
use crate::event::ReactorEvent;
use crate::net::connection::Connection;
use crate::net::handshake_socket::{READ_BYTES_MIN, decode_next_frame, invalid_data_error};
use crate::observe::count;

/// Maximum buffer space for one read, in bytes. The space starts small and doubles after each read
/// that fills it, so idle connections use little memory and busy ones need few system calls.
const READ_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of frames in one batch. Any further frames stay encoded, which uses less memory.
const FRAMES_MAX: usize = 1024;

/// Minimum interval between two reports that a large frame is still arriving. The shortest election
/// timeout is several times as long.
const ARRIVING_EVERY: Duration = Duration::from_millis(10);

/// The memory that a client's incoming frames hold.
struct PartialFrameLimits {
    /// Charge for the incomplete frame.
    frame: Charge,
    /// Charge for the read buffer.
    buffer: Charge,
}

impl PartialFrameLimits {
    fn new(account: &Arc<Account>) -> Self {
        Self { frame: account.charge(0), buffer: account.charge_lasting(0) }
    }

    /// Waits until there is memory for the incomplete frame. `begun_bytes` is its total size, or
    /// zero if there is none.
    async fn admit(&mut self, begun_bytes: usize) {
        if begun_bytes > self.frame.bytes().max(READ_BYTES_MIN) {
            // While the frame waits, it holds no buffer, and its client has not stalled.
            self.frame = self.buffer.account().charge(0);
            self.frame = self.buffer.account().admit(begun_bytes).await;
        }
        self.frame.await_client(begun_bytes > 0);
    }

    /// Records a read and returns the buffer size for the next one. That size is `room` if the
    /// budget allows it, and the previous size otherwise.
    fn count_read(&mut self, bytes_read: usize, room: usize) -> usize {
        self.frame.count_transferred(bytes_read);
        if room < self.buffer.bytes() || room <= self.buffer.account().budget().spare_bytes() {
            self.buffer.set(room);
        }
        self.buffer.bytes().max(READ_BYTES_MIN)
    }
}

/// Returns the buffer size for the next read. `room` is the size for the last read, which returned
/// `bytes_read` bytes.
fn next_buffer_size(room: usize, bytes_read: usize) -> usize {
    if bytes_read >= room {
        READ_BYTES_MAX.min(2 * room)
    } else if bytes_read < room / 4 {
        READ_BYTES_MIN.max(room / 2)
    } else {
        room
    }
}

/// If `frames` contains a hello, marks the connection as a client or server connection accordingly.
/// Returns the memory account of an inbound client connection.
fn apply_hello_role(connection: &Connection, frames: &[Frame]) -> Option<Arc<Account>> {
    let role = |frame: &Frame| match frame {
        Frame::Hello(hello) => Some(hello.role),
        _ => None,
    };
    match frames.iter().find_map(role) {
        Some(Role::Client) => return connection.become_client(),
        Some(_) => connection.found_member.notify_one(),
        None => {}
    }
    None
}

/// Appends complete frames to `frames`, up to [`FRAMES_MAX`]. If a frame is invalid, the frames
/// before it are still appended.
fn decode_frames(decoder: &mut FrameDecoder, frames: &mut Vec<Frame>) -> io::Result<()> {
    while frames.len() < FRAMES_MAX
        && let Some(frame) = decode_next_frame(decoder).map_err(invalid_data_error)?
    {
        frames.push(frame);
    }
    Ok(())
}

/// Runs the reader task: passes frames to the reactor until the connection fails or is closed.
pub(crate) async fn read(
    connection: Arc<Connection>,
    mut decoder: FrameDecoder,
    incoming: mpsc::UnboundedSender<ReactorEvent>,
) {
    let id = connection.id;
    // Assume that each batch is as large as the previous one.
    let mut expected_frames = 1;
    let mut room = READ_BYTES_MIN;
    let mut has_new_bytes = false;
    let mut reported_at = Instant::now();
    let mut limits = None;
    let error = loop {
        // Decode the frames that are already buffered.
        if connection.trusted.get() {
            decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        }
        let mut frames = Vec::with_capacity(expected_frames);
        let protocol_error = decode_frames(&mut decoder, &mut frames).err();
        if !connection.trusted.get() && !connection.is_client.get() {
            limits = apply_hello_role(&connection, &frames).as_ref().map(PartialFrameLimits::new);
        }

        // Deliver the batch. If there is none, report that a large frame is still arriving, so that
        // its sender counts as alive.
        let count_of_frames = frames.len();
        if count_of_frames > 0 {
            expected_frames = count_of_frames;
            if let Some(limits) = &mut limits {
                limits.frame.await_client(false);
            }
            // The reactor outlives its connections.
            let _sent = incoming.send(ReactorEvent::Frames { connection: id, frames });
            // Backpressure: this wait limits the connection to one batch in memory.
            connection.may_read.notified().await;
            if let Some(limits) = &mut limits {
                limits.frame.set(0);
            }
        } else if has_new_bytes && reported_at.elapsed() >= ARRIVING_EVERY {
            reported_at = Instant::now();
            let _sent = incoming.send(ReactorEvent::Arriving { connection: id });
        }
        has_new_bytes = false;
        if let Some(error) = protocol_error {
            break error;
        }
        // The decoder may hold more complete frames. Do not wait for the socket, because it will
        // not become readable for data that has already been read.
        if count_of_frames == FRAMES_MAX {
            continue;
        }

        // Read more data.
        if let Some(limits) = &mut limits {
            limits.admit(decoder.incoming_frame_bytes()).await;
        }
        if let Err(error) = connection.transport.readable().await {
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
