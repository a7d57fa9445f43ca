//! Bytes of an HTTP connection, with TLS if the client begins with it.

use std::io;
use std::mem;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use raft_node::users::CERTIFICATE_PREFIX;
use raft_node::{ServerCertificates, common_name_in_certificate, name_in_certificate};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::server_name::NameCorrection;

/// First byte of a TLS connection, with which no HTTP request begins.
const TLS_START: u8 = 0x16;

/// Settings for clients that use TLS.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    pub(crate) certificates: Arc<ServerCertificates>,
    /// The common name in a client's certificate is the name of its user.
    pub(crate) common_name_users: bool,
}

impl Tls {
    /// Returns the name of the user whom a certificate names.
    fn user_of(&self, certificate: &CertificateDer<'_>) -> Option<String> {
        if self.common_name_users {
            // Users with the prefix stand for other fields of a certificate.
            return common_name_in_certificate(certificate)
                .filter(|name| !name.starts_with(CERTIFICATE_PREFIX));
        }
        name_in_certificate(certificate).map(|name| format!("{CERTIFICATE_PREFIX}{name}"))
    }
}

/// An HTTP connection.
pub(super) struct HttpStream {
    state: StreamState,
    tls: Option<Tls>,
    tls_client: Arc<OnceLock<TlsClient>>,
    names: NameCorrection,
}

/// A client whose TLS handshake is complete.
#[derive(Debug)]
pub(super) struct TlsClient {
    /// Name of the user whom its certificate names, if it has one.
    pub(super) user: Option<String>,
}

enum StreamState {
    /// The first byte has not arrived yet.
    New(TcpStream),
    Handshake(Box<Accept<TcpStream>>),
    Ready(Box<dyn Stream>),
    Failed,
}

/// A plain or an encrypted stream.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl Stream for TcpStream {}
impl Stream for TlsStream<TcpStream> {}

impl HttpStream {
    pub(super) fn new(stream: TcpStream, tls: Option<Tls>) -> Self {
        let (state, names) = (StreamState::New(stream), NameCorrection::new());
        Self { state, tls, tls_client: Arc::default(), names }
    }

    /// Returns the client. It is set when the TLS handshake is complete.
    pub(super) fn tls_client(&self) -> Arc<OnceLock<TlsClient>> {
        Arc::clone(&self.tls_client)
    }

    /// Looks at the first byte, and does the TLS handshake if there is one. Returns the stream after it.
    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Stream>>> {
        loop {
            match &mut self.state {
                StreamState::New(stream) => {
                    let mut first = [0];
                    let mut buffer = ReadBuf::new(&mut first);
                    ready!(stream.poll_peek(context, &mut buffer))?;
                    let is_encrypted = buffer.filled() == [TLS_START];
                    let StreamState::New(stream) =
                        mem::replace(&mut self.state, StreamState::Failed)
                    else {
                        continue;
                    };
                    self.state = match &self.tls {
                        Some(tls) if is_encrypted => {
                            let acceptor = TlsAcceptor::from(tls.certificates.config());
                            StreamState::Handshake(Box::new(acceptor.accept(stream)))
                        }
                        _ => StreamState::Ready(Box::new(stream)),
                    };
                }
                StreamState::Handshake(handshake) => {
                    let accepted = ready!(Pin::new(&mut **handshake).poll(context));
                    self.state = StreamState::Failed;
                    let stream = accepted?;
                    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    let user = self.tls.as_ref().and_then(|tls| tls.user_of(shown?));
                    // Nobody else sets it.
                    let _set = self.tls_client.set(TlsClient { user });
                    self.state = StreamState::Ready(Box::new(stream));
                }
                StreamState::Ready(_) => break,
                StreamState::Failed => {
                    return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
                }
            }
        }
        match &mut self.state {
            StreamState::Ready(stream) => Poll::Ready(Ok(Pin::new(&mut **stream))),
            _ => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(ready!(self.poll_ready(context))?.poll_read(context, buffer))?;
        self.names.correct(buffer.filled_mut().get_mut(before..).unwrap_or_default());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_ready(context))?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_ready(context))?.poll_shutdown(context)
    }
}
