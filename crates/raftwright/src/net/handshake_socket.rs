//! Reading and writing of frames on a socket, also for the handshake of a client.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use raftwright_protocol::wire::{Frame, FrameDecoder, RawFrame, WireError};
use socket2::TcpKeepalive;

use crate::budget::ConnectionPermit;
use crate::net::transport::Transport;

/// Smallest buffer space for a read, in bytes.
pub(crate) const READ_BYTES_MIN: usize = 4 * 1024;

/// Time without data after which the system checks that the other end still exists. A machine that
/// loses its power does not close its connections.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A socket before it becomes a [`Connection`](super::connection::Connection). Clients use it for
/// the handshake.
#[derive(Debug)]
pub(crate) struct HandshakeSocket {
    pub(crate) transport: Transport,
    pub(crate) decoder: FrameDecoder,
    /// Permit of an inbound connection in the budget for clients.
    pub(crate) permit: Option<ConnectionPermit>,
}

impl HandshakeSocket {
    pub(crate) fn new(transport: Transport) -> io::Result<Self> {
        let socket = transport.socket();
        socket.set_tcp_nodelay(true)?;
        let probes = TcpKeepalive::new().with_time(SILENCE_MAX).with_interval(SILENCE_MAX / 3);
        socket.set_tcp_keepalive(&probes)?;
        let mut decoder = FrameDecoder::default();
        transport.take_early_bytes(&mut decoder)?;
        Ok(Self { transport, decoder, permit: None })
    }

    /// Sends a frame during the handshake.
    pub(crate) async fn send_frame(&mut self, frame: &Frame) -> io::Result<()> {
        self.send_slices(frame.encode().into_slices().collect()).await
    }

    pub(crate) async fn send_slices(&mut self, mut slices: VecDeque<Bytes>) -> io::Result<()> {
        let mut waiting: usize = slices.iter().map(Bytes::len).sum();
        while waiting > 0 {
            self.transport.writable().await?;
            match self.transport.write_some(&mut slices) {
                Ok(written) => waiting -= written,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Waits for the next frame during the handshake.
    pub(crate) async fn receive_frame(&mut self) -> io::Result<Frame> {
        loop {
            // No valid frame starts with "HTTP": read as a length, these bytes exceed the limit.
            if self.decoder.buffer().starts_with(b"HTTP") {
                return Err(http_address_error());
            }
            if let Some(frame) = decode_next_frame(&mut self.decoder).map_err(invalid_data_error)? {
                return Ok(frame);
            }
            self.transport.readable().await?;
            self.transport.read_some(&mut self.decoder, READ_BYTES_MIN)?;
        }
    }
}

/// What [`Reason::Invalid`](crate::client::Reason::Invalid) says if a client has dialled a port for HTTP without a tunnel.
pub const HTTP_AT_ENDPOINT: &str = "this is an address for HTTP, not the one that members dial";

/// Returns the error for an HTTP server at the address that was dialled. Its kind is `Unsupported`.
pub(crate) fn http_address_error() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, HTTP_AT_ENDPOINT)
}

/// Converts an error in a received frame to an I/O error.
pub(crate) fn invalid_data_error(error: WireError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Returns the next complete frame that was received, if there is one.
pub(crate) fn decode_next_frame(decoder: &mut FrameDecoder) -> Result<Option<Frame>, WireError> {
    decoder.next_frame()?.map(RawFrame::decode).transpose()
}
