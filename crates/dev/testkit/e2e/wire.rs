//! A minimal client for the native protocol that can send arbitrary frames and claim any identity.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use raftwright_protocol::format::newest_format;
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role, Welcome};
use raftwright_protocol::wire::{FRAME_BYTES_MAX, Frame, FrameDecoder};
use raftwright_store::COMMANDS_VERSION;

/// A connection to one server.
pub struct Wire {
    stream: TcpStream,
    decoder: FrameDecoder,
}

impl Wire {
    /// Connects as a client. Returns `None` if the server is not running or refuses clients.
    pub fn dial(port: u16) -> Option<Self> {
        Self::dial_as(port, Role::Client, PeerIdentity::default()).map(|(wire, _)| wire)
    }

    /// Connects with this role and identity. Returns the connection and the server's `Welcome`
    /// frame.
    pub fn dial_as(port: u16, role: Role, from: PeerIdentity) -> Option<(Self, Welcome)> {
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_nodelay(true).ok()?;
        let mut decoder = FrameDecoder::default();
        decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        let mut wire = Self { stream, decoder };
        let hello = Hello {
            protocol: Protocols { max: newest_format(COMMANDS_VERSION), ..Protocols::OURS },
            role,
            from,
            to: ExpectedIdentity::default(),
        };
        wire.say([Frame::Hello(hello)]).ok()?;
        match wire.hear(Instant::now() + Duration::from_secs(1))? {
            Frame::Welcome(welcome) => Some((wire, welcome)),
            _ => None,
        }
    }

    /// Sends all frames in one write.
    pub fn say(&mut self, frames: impl IntoIterator<Item = Frame>) -> io::Result<()> {
        let mut bytes = Vec::new();
        for frame in frames {
            frame.encode().slices().for_each(|slice| bytes.extend_from_slice(slice));
        }
        self.stream.write_all(&bytes)
    }

    /// Returns the next frame, or `None` if the deadline passes or the connection is closed.
    pub fn hear(&mut self, until: Instant) -> Option<Frame> {
        loop {
            if let Some(raw) = self.decoder.next_frame().expect("frames") {
                return Some(raw.decode().expect("a frame"));
            }
            let left = until.checked_duration_since(Instant::now()).filter(|left| !left.is_zero());
            self.stream.set_read_timeout(Some(left?)).ok()?;
            let mut bytes = [0; 16 * 1024];
            match self.stream.read(&mut bytes) {
                Ok(0) => return None,
                Ok(count) => self.decoder.buffer().extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
    }
}
