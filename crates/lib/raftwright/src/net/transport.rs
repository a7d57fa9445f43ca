//! Non-blocking reads and writes on a TCP socket, with or without TLS.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Mutex;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use raftwright_protocol::credential::Credential;
use raftwright_protocol::wire::FrameDecoder;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::security::certificates::ServerCertificates;
use crate::security::tls::TlsStream;
use crate::threads::lock;

/// Timeout for the handshake of an inbound connection.
pub(crate) const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// Maximum number of slices in one vectored write.
const SLICES_MAX: usize = 64;

/// A TCP socket, and its TLS session if it is encrypted.
#[derive(Debug)]
pub(crate) struct Transport {
    stream: TcpStream,
    /// The lock is never contended, because only one thread at a time uses a connection.
    tls: Option<Mutex<TlsStream>>,
}

/// A connection that has completed its handshake. It is not registered with any runtime, so it can
/// be moved from the handshake thread to the event loop.
#[derive(Debug)]
pub(crate) struct NewConnection {
    pub(crate) stream: std::net::TcpStream,
    pub(crate) tls: Option<Box<TlsStream>>,
    pub(crate) credential: Credential,
}

impl Transport {
    /// Registers a new connection with the current thread's runtime.
    pub(crate) fn new(new: NewConnection) -> io::Result<Self> {
        let NewConnection { stream, tls, .. } = new;
        Ok(Self { stream: TcpStream::from_std(stream)?, tls: tls.map(|tls| Mutex::new(*tls)) })
    }

    /// Wraps a socket that is not encrypted.
    pub(crate) const fn plain(stream: TcpStream) -> Self {
        Self { stream, tls: None }
    }

    /// Returns `true` if the remote end has presented a certificate that `certificates` revoke.
    pub(crate) fn is_revoked_by(&self, certificates: &ServerCertificates) -> bool {
        self.tls.as_ref().is_some_and(|tls| lock(tls).is_revoked_by(certificates))
    }

    /// Waits until the socket is readable.
    pub(crate) async fn readable(&self) -> io::Result<()> {
        self.stream.readable().await
    }

    /// Waits until the socket is writable.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.stream.writable().await
    }

    /// Returns the underlying socket, for setting socket options.
    pub(crate) fn socket(&self) -> SockRef<'_> {
        SockRef::from(&self.stream)
    }

    /// Passes any data that arrived together with the end of the TLS handshake to `decoder`. This
    /// data has already been read, so the socket will not become readable for it.
    pub(crate) fn take_early_bytes(&self, decoder: &mut FrameDecoder) -> io::Result<()> {
        let Some(tls) = &self.tls else { return Ok(()) };
        lock(tls).take_decrypted(decoder.buffer())
    }

    /// Reads up to about `room` bytes into the decoder's buffer without blocking. Returns the
    /// number of bytes, or zero if none are available. The end of the stream is reported as an
    /// error.
    pub(crate) fn read_some(&self, decoder: &mut FrameDecoder, room: usize) -> io::Result<usize> {
        let buffer = decoder.buffer();
        if buffer.is_empty() && buffer.capacity() > 4 * room {
            // Release a buffer that is much larger than needed now.
            *buffer = BytesMut::new();
        }
        let buffer = decoder.reserve(room);
        if let Some(tls) = &self.tls {
            return lock(tls).read(&self.stream, buffer, room);
        }
        match read_socket(&self.stream, buffer) {
            Ok(0) => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "connection closed by the remote end",
            )),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(0),
            other => other,
        }
    }

    /// Writes as many bytes as the socket accepts without blocking, removes them from `slices`, and
    /// returns their number.
    ///
    /// With TLS, bytes are removed from `slices` as soon as they are encrypted. If the socket is
    /// then full, this fails with `WouldBlock`, and a later call counts those bytes.
    pub(crate) fn write_some(&self, slices: &mut VecDeque<Bytes>) -> io::Result<usize> {
        if let Some(tls) = &self.tls {
            return lock(tls).write(&self.stream, slices);
        }
        let mut parts = [IoSlice::new(&[]); SLICES_MAX];
        let count = parts.len().min(slices.len());
        for (part, bytes) in parts.iter_mut().zip(slices.iter()) {
            *part = IoSlice::new(bytes);
        }
        let written = self.stream.try_write_vectored(&parts[..count])?;
        advance(slices, written);
        Ok(written)
    }
}

/// Reads from a socket into the spare capacity of `buffer`, without blocking.
///
/// A read that does not fill the buffer has emptied the socket. This tells the runtime so, which
/// saves a second read that would only fail with `WouldBlock`.
pub(crate) fn read_socket(stream: &TcpStream, buffer: &mut BytesMut) -> io::Result<usize> {
    let mut count = 0;
    let result = stream.try_io(Interest::READABLE, || {
        count = stream.try_read_buf(buffer)?;
        let is_drained = count > 0 && buffer.len() < buffer.capacity();
        if is_drained { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(count) }
    });
    if count > 0 { Ok(count) } else { result }
}

/// Removes the first `taken` bytes from a queue of slices.
pub(crate) fn advance(slices: &mut VecDeque<Bytes>, mut taken: usize) {
    while let Some(front) = slices.front_mut() {
        if taken < front.len() {
            front.advance(taken);
            break;
        }
        taken -= front.len();
        slices.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use tokio::net::TcpListener;

    use super::*;
    use crate::security::tls::{TlsKey, answer_hello, receive_hello};

    /// Returns both ends of an encrypted connection.
    async fn encrypted_pair() -> (Transport, Transport) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialled = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (accepted, _) = listener.accept().await.unwrap();
        let [ours, theirs] = [(); 2].map(|()| TlsKey::create().unwrap());
        let accept =
            async { answer_hello(&accepted, receive_hello(&accepted).await?, theirs.server).await };
        let (one, other) = tokio::join!(ours.dial(&dialled), accept);
        let one = one.unwrap();
        let other = other.unwrap();
        assert_eq!((other.peer_key().unwrap(), one.peer_key().unwrap()), (ours.hash, theirs.hash));
        let transport = |stream, tls| Transport { stream, tls: Some(Mutex::new(tls)) };
        (transport(dialled, one), transport(accepted, other))
    }

    /// The sender fills the socket's buffer, so it has to resume in the middle of a TLS record.
    #[tokio::test]
    async fn a_long_encrypted_stream_arrives_unchanged() {
        let (one, other) = encrypted_pair().await;
        let sent: Vec<u8> = (0..8_u32 << 20).map(|number| (number % 251) as u8).collect();
        let mut slices = VecDeque::new();
        let mut rest = Bytes::from(sent.clone());
        for size in [1, 70_000, 16_384, 5, 1 << 20].into_iter().cycle() {
            slices.push_back(rest.split_to(size.min(rest.len())));
            if rest.is_empty() {
                break;
            }
        }
        let write = async {
            let mut waiting = sent.len();
            while waiting > 0 {
                one.writable().await.unwrap();
                match one.write_some(&mut slices) {
                    Ok(written) => waiting -= written,
                    Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
                }
            }
        };
        let mut decoder = FrameDecoder::default();
        let read = async {
            while decoder.buffer().len() < sent.len() {
                other.readable().await.unwrap();
                other.read_some(&mut decoder, 64 * 1024).unwrap();
            }
        };
        tokio::join!(write, read);
        assert!(decoder.buffer()[..] == sent[..], "the bytes differ");
        drop(one);
        other.readable().await.unwrap();
        let end = other.read_some(&mut decoder, 4096).unwrap_err();
        assert_eq!(end.kind(), ErrorKind::UnexpectedEof);
    }
}
