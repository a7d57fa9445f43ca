//! The TLS handshake of a client that begins with one.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use raftwright::users::CERTIFICATE_PREFIX;
use raftwright::{ServerCertificates, common_name_in_certificate, name_in_certificate};
use raftwright_etcd::{Client, RefusalLog};
use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::Error as TlsError;
use tokio_rustls::rustls::pki_types::CertificateDer;

use super::stream::Stream;
use crate::http::access::Proof;

/// First byte of a TLS connection, with which no HTTP request begins.
pub(super) const TLS_START: u8 = 0x16;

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
fn log_failed_handshake(refusals: &RefusalLog, peer: IpAddr, error: &io::Error) {
    let remedy = match error.get_ref().and_then(|error| error.downcast_ref()) {
        None => return,
        Some(TlsError::NoCertificatesPresented | TlsError::InvalidCertificate(_)) => {
            "the client needs a valid certificate from an issuer in --client-ca"
        }
        Some(TlsError::InvalidCertRevocationList(_)) => "check the lists in --client-crl",
        Some(TlsError::PeerIncompatible(_)) => "the client must speak TLS 1.2 or 1.3",
        Some(_) => "check that the client trusts the issuer of --cert, and uses a name in it",
    };
    refusals.log(format_args!("a TLS connection from {peer}"), &format!("{error}; {remedy}"));
}

/// Does the handshake. Returns the encrypted stream, and what it proves about the client.
pub(super) async fn accept(
    tls: Option<&Tls>,
    refusals: &RefusalLog,
    mut stream: impl Stream + 'static,
    peer: IpAddr,
    offers_http2: bool,
) -> Option<(Box<dyn Stream>, Proof)> {
    let Some(tls) = tls else {
        let cause = "this server has no certificate; use http, or give --cert and --key";
        refusals.log(format_args!("a TLS connection from {peer}"), cause);
        // From this answer, clients can tell that the address has no TLS.
        let _told =
            stream.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n").await;
        return None;
    };
    let mut config = tls.certificates.config();
    if !offers_http2 {
        Arc::make_mut(&mut config).alpn_protocols.retain(|protocol| protocol != b"h2");
    }
    let accepted = TlsAcceptor::from(config).accept(stream).await;
    let stream = accepted.inspect_err(|error| log_failed_handshake(refusals, peer, error)).ok()?;
    let (_, session) = stream.get_ref();
    let client = tls.client_of(session.peer_certificates().and_then(<[_]>::first));
    let server_name = session.server_name().and_then(|name| name.parse().ok());
    Some((Box::new(stream), Proof { tls: Some(client), server_name, local_refusal: None }))
}
