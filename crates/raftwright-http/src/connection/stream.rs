//! Bytes of an HTTP connection, with TLS if the client begins with it.

use std::io;
use std::mem;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use raftwright::users::CERTIFICATE_PREFIX;
use raftwright::{ServerCertificates, common_name_in_certificate, name_in_certificate};
use raftwright_etcd::{Client, log_refusal};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::server_name::NameCorrection;

/// First byte of a TLS connection, with which no HTTP request begins.
const TLS_START: u8 = 0x16;

/// Settings for clients that use TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Certificates of the server, and of the issuers for clients.
    pub certificates: Arc<ServerCertificates>,
    /// The common name in a client's certificate is the name of its user.
    pub common_name_users: bool,
}

impl Tls {
    /// Returns the client that showed this certificate, or none.
    fn client_of(&self, certificate: Option<&CertificateDer<'_>>) -> Client {
        let (name, why) = match certificate {
            None => (None, "the client has no certificate"),
            // Users with the prefix stand for other fields of a certificate.
            Some(certificate) if self.common_name_users => (
                common_name_in_certificate(certificate)
                    .filter(|name| !name.starts_with(CERTIFICATE_PREFIX)),
                "the certificate names no user; issue one with a common name that does not begin with cert:",
            ),
            Some(certificate) => (
                name_in_certificate(certificate).map(|name| format!("{CERTIFICATE_PREFIX}{name}")),
                "the certificate has no URI or DNS name; to use its common name, as etcd does, start the server \
                 with --common-name-users",
            ),
        };
        name.map_or_else(|| Client::Untrusted(why.into()), Client::Certificate)
    }
}

/// Logs why a TLS handshake failed, unless the client just left.
fn log_failed_handshake(peer: SocketAddr, error: &io::Error) {
    let remedy = match error.get_ref().and_then(|error| error.downcast_ref()) {
        None => return,
        Some(TlsError::NoCertificatesPresented | TlsError::InvalidCertificate(_)) => {
            "the client needs a valid certificate from an issuer in --client-ca"
        }
        Some(TlsError::PeerIncompatible(_)) => "the client must speak TLS 1.3",
        Some(_) => "check that the client trusts the issuer of --cert, and uses a name in it",
    };
    log_refusal(format_args!("a TLS connection from {}", peer.ip()), &format!("{error}; {remedy}"));
}

/// An HTTP connection.
pub(crate) struct HttpStream {
    state: StreamState,
    peer: SocketAddr,
    tls: Option<Tls>,
    tls_client: Arc<OnceLock<Client>>,
    names: NameCorrection,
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
    pub(crate) fn new(stream: TcpStream, peer: SocketAddr, tls: Option<Tls>) -> Self {
        let (state, names) = (StreamState::New(stream), NameCorrection::new());
        Self { state, peer, tls, tls_client: Arc::default(), names }
    }

    /// Returns the client. It is set when the TLS handshake is complete.
    pub(crate) fn tls_client(&self) -> Arc<OnceLock<Client>> {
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
                        None if is_encrypted => {
                            let cause = "this server has no certificate; use http, or give --cert and --key";
                            log_refusal(
                                format_args!("a TLS connection from {}", self.peer.ip()),
                                cause,
                            );
                            StreamState::Failed
                        }
                        _ => StreamState::Ready(Box::new(stream)),
                    };
                }
                StreamState::Handshake(handshake) => {
                    let accepted = ready!(Pin::new(&mut **handshake).poll(context));
                    self.state = StreamState::Failed;
                    let stream =
                        accepted.inspect_err(|error| log_failed_handshake(self.peer, error))?;
                    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                    // Nobody else sets it.
                    let _set =
                        self.tls.as_ref().map(|tls| self.tls_client.set(tls.client_of(shown)));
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
