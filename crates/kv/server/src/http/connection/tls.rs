//! Performs the TLS handshake with an HTTP client, and derives the client's identity from its
//! certificate.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use raftwright::ServerCertificates;
use raftwright::internal::LogLimit;
use raftwright::internal::{common_name_in_certificate, name_in_certificate};
use raftwright_etcd_api::Client;
use raftwright_protocol::users::CERTIFICATE_PREFIX;
use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::{CertificateError, Error as TlsError};

use super::stream::Stream;
use crate::http::access::Proof;

/// The first byte of a TLS handshake. No HTTP request starts with this byte.
pub(super) const TLS_START: u8 = 0x16;

/// TLS settings for client connections.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The server's certificate and the CAs for client certificates.
    pub certificates: Arc<ServerCertificates>,
    /// Whether the common name in a client's certificate is used as its user name.
    pub common_name_users: bool,
}

impl Tls {
    /// Returns an acceptor with the current certificates.
    fn acceptor(&self, offers_http2: bool) -> TlsAcceptor {
        let mut config = self.certificates.config();
        if !offers_http2 {
            Arc::make_mut(&mut config).alpn_protocols.retain(|protocol| protocol != b"h2");
        }
        TlsAcceptor::from(config)
    }

    /// Performs the handshake during an import. It selects HTTP/2 only for a client that offers
    /// nothing else, as gRPC clients do.
    pub(super) async fn accept_during_import(
        &self,
        stream: impl Stream + 'static,
    ) -> io::Result<(Box<dyn Stream>, Client)> {
        let mut config = self.certificates.config();
        Arc::make_mut(&mut config).alpn_protocols.sort_by_key(|protocol| protocol == b"h2");
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let client = self.client_of(stream.get_ref().1.peer_certificates().and_then(<[_]>::first));
        Ok((Box::new(stream), client))
    }

    /// Returns the identity of a client that presented `certificate`, or that presented none.
    fn client_of(&self, certificate: Option<&CertificateDer<'_>>) -> Client {
        let (name, why) = match certificate {
            None => (None, "the client has no certificate"),
            // User names with the prefix are reserved for other certificate fields, so a common
            // name must not be able to claim one.
            Some(certificate) if self.common_name_users => (
                common_name_in_certificate(certificate)
                    .filter(|name| !name.starts_with(CERTIFICATE_PREFIX)),
                "the certificate does not identify a user; issue a certificate with a common name \
                 that does not start with cert:",
            ),
            Some(certificate) => (
                name_in_certificate(certificate).map(|name| format!("{CERTIFICATE_PREFIX}{name}")),
                "the certificate has no URI or DNS name; to use its common name, as etcd does, \
                 start the server with --common-name-users (--client-cert-auth)",
            ),
        };
        match name {
            Some(name) => Client::Certificate(name),
            None => Client::Untrusted(why.into()),
        }
    }
}

/// Logs why a TLS handshake failed, unless the client simply disconnected.
fn log_failed_handshake(tls: &Tls, log_limit: &LogLimit, peer: IpAddr, error: &io::Error) {
    let mut cause = error.to_string();
    let remedy = match error.get_ref().and_then(|error| error.downcast_ref()) {
        None => return,
        Some(TlsError::InvalidCertificate(CertificateError::ExpiredContext {
            not_after, ..
        })) if let Some(expired) = tls.certificates.describe_expired(*not_after) => {
            cause = expired;
            "the client needs a new certificate"
        }
        Some(TlsError::NoCertificatesPresented | TlsError::InvalidCertificate(_)) => {
            "the client needs a valid certificate from an issuer in --client-ca (--trusted-ca-file)"
        }
        Some(TlsError::PeerIncompatible(_)) => "the client must support TLS 1.2 or 1.3",
        Some(_) => {
            "check that the client trusts the issuer of this server's certificate, and connects to a \
             host name listed in it"
        }
    };
    log_limit
        .log_refusal(format_args!("a TLS connection from {peer}"), &format!("{cause}; {remedy}"));
}

/// Performs the handshake. Returns the encrypted stream and what the handshake proved about the
/// client, or `None` if it failed.
pub(super) async fn accept(
    tls: Option<&Tls>,
    log_limit: &LogLimit,
    mut stream: impl Stream + 'static,
    peer: IpAddr,
    offers_http2: bool,
) -> Option<(Box<dyn Stream>, Proof)> {
    let Some(tls) = tls else {
        let cause = "this server has no certificate; use http, or start it with --cert and --key \
                     (--cert-file and --key-file)";
        log_limit.log_refusal(format_args!("a TLS connection from {peer}"), cause);
        // Respond in plain HTTP, so that the client can tell that this address does not support
        // TLS.
        let _sent =
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n").await;
        return None;
    };
    let accepted = tls.acceptor(offers_http2).accept(stream).await;
    let stream =
        accepted.inspect_err(|error| log_failed_handshake(tls, log_limit, peer, error)).ok()?;
    let (_, session) = stream.get_ref();
    let client = tls.client_of(session.peer_certificates().and_then(<[_]>::first));
    let server_name = session.server_name().and_then(|name| name.parse().ok());
    let revocable = session.peer_certificates().filter(|_| tls.certificates.can_revoke());
    let revocable = revocable.unwrap_or_default().to_vec();
    Some((
        Box::new(stream),
        Proof { tls: Some(client), server_name, revocable, local_rejection: None },
    ))
}
