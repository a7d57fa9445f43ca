//! Sends and receives single frames on a new socket, before it is handed over to the reader and
//! flusher tasks.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRejected, PeerIdentity, Protocols, Role,
};
use raftwright_protocol::wire::{Frame, FrameDecoder, RawFrame, WireError};
use socket2::TcpKeepalive;

use crate::budget::ConnectionPermit;
use crate::net::transport::Transport;

/// Minimum buffer space for one read, in bytes.
pub(crate) const READ_BYTES_MIN: usize = 4 * 1024;

/// Idle time after which TCP keepalive probes start. They are needed because a machine that loses
/// power does not close its connections.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// A socket that has not become a [`Connection`](super::connection::Connection) yet. Clients use it
/// for the hello exchange.
#[derive(Debug)]
pub(crate) struct HandshakeSocket {
    pub(crate) transport: Transport,
    pub(crate) decoder: FrameDecoder,
    /// The budget permit, if this is an inbound connection.
    pub(crate) permit: Option<ConnectionPermit>,
}

impl HandshakeSocket {
    pub(crate) fn new(transport: Transport) -> io::Result<Self> {
        let socket = transport.socket();
        socket.set_tcp_nodelay(true)?;
        let probes =
            TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 3);
        socket.set_tcp_keepalive(&probes)?;
        let mut decoder = FrameDecoder::default();
        transport.take_early_bytes(&mut decoder)?;
        Ok(Self { transport, decoder, permit: None })
    }

    /// Sends a frame during the handshake.
    pub(crate) async fn send_frame(&mut self, frame: &Frame) -> io::Result<()> {
        self.send_slices(frame.encode().into_slices().collect()).await
    }

    /// Sends the hello of the client `from`, which has dialed `address`.
    pub(crate) async fn send_hello(&mut self, from: PeerIdentity, address: &str) -> io::Result<()> {
        let to = ExpectedIdentity { address: address.to_owned(), ..ExpectedIdentity::default() };
        let protocol = Protocols::OURS.versions_for_role(Role::Client);
        let hello = Hello { protocol, role: Role::Client, from, to };
        self.send_frame(&Frame::Hello(hello)).await
    }

    /// Rejects a hello, and reveals nothing about this server but its `address`.
    pub(crate) async fn reject(&mut self, address: &str, reason: HelloReason) -> io::Result<()> {
        let rejecter = PeerIdentity { address: address.to_owned(), ..PeerIdentity::default() };
        let rejected = HelloRejected { reason, rejecter, rejected: PeerIdentity::default() };
        self.send_frame(&Frame::Rejected(Box::new(rejected))).await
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
            // No valid frame starts with "HTTP", because as a frame length these bytes would exceed
            // the size limit.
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

/// Returns the error for a connection attempt that reached an HTTP server. Its kind is
/// `Unsupported`.
pub(crate) fn http_address_error() -> io::Error {
    let what = "this is an HTTP address, not the peer address of a member";
    io::Error::new(io::ErrorKind::Unsupported, what)
}

/// Converts a frame decoding error to an I/O error of kind `InvalidData`.
pub(crate) fn invalid_data_error(error: WireError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Decodes the next frame. Returns `None` if no complete frame has been received yet.
pub(crate) fn decode_next_frame(decoder: &mut FrameDecoder) -> Result<Option<Frame>, WireError> {
    decoder.next_frame()?.map(RawFrame::decode).transpose()
}
