//! A diagnostic TLS handshake that records which certificate a server presents and which client
//! certificates it requests.
//!
//! The handshake accepts any server certificate. Never send a password or a token over the
//! resulting connection.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raftwright::x509::{TrustedServers, issuer_of};
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{Failure, Stream, dial};
use raftwright_etcd::client::tls::{accept_any_server, client_config};
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::SourceConfig;
use super::connection::{TIMEOUT, within};

/// What was observed about a server during a handshake. Issuer names are DER-encoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsObservation {
    /// The issuer of the server's certificate, or `None` if the server sent no certificate.
    pub(super) issuer: Option<Vec<u8>>,
    /// Why a client that trusts the source's CA would reject the server's certificate, or `None` if
    /// it would accept the certificate.
    pub(super) distrust: Option<String>,
    /// The issuers from which the server accepts client certificates, or `None` if it does not
    /// request a client certificate.
    pub(super) client_issuers: Option<BTreeSet<Vec<u8>>>,
}

#[derive(Debug)]
/// Hooks into the callbacks of rustls to fill in a [`TlsObservation`].
struct Recorder {
    /// Verifies certificates against the source's CA, if that is configured.
    verifier: Option<TrustedServers>,
    /// Supplies the configured client certificate.
    own: Arc<dyn ResolvesClientCert>,
    observed: Mutex<TlsObservation>,
}

/// Performs a TLS handshake, and presents the client certificate from `config` if there is one.
/// Fills in `observed` even if the handshake fails.
pub(super) async fn observe_handshake<S: Stream>(
    config: &SourceConfig,
    host: &str,
    stream: S,
    observed: &mut TlsObservation,
) -> Result<TlsStream<S>, Failure> {
    let mut tls = client_config(Vec::new(), config.certificate.as_ref())?;
    // Without trusted issuers, the handshake is still observed, but not verified.
    let verifier = config.issuers().ok().map(TrustedServers::new);
    let own = tls.client_auth_cert_resolver;
    let recorder = Arc::new(Recorder { verifier, own, observed: Mutex::default() });
    tls.client_auth_cert_resolver = Arc::<Recorder>::clone(&recorder);
    let inspector = Arc::clone(&recorder);
    accept_any_server(
        &mut tls,
        Box::new(move |own, chain, name| inspector.record_certificate(own, chain, name)),
    );
    let name = ServerName::try_from(host.to_owned())?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await;
    observed.clone_from(&recorder.observed());
    Ok(stream?)
}

/// Returns `true` if the server at `url` requests a client certificate but none is configured.
pub(super) async fn lacks_certificate(config: &SourceConfig, url: &ClientUrl) -> bool {
    let mut observed = TlsObservation::default();
    if url.is_tls && config.certificate.is_none() {
        let handshake =
            async { observe_handshake(config, url.host(), dial(url).await?, &mut observed).await };
        // The server may reject the handshake. Only its request for a certificate matters.
        let _may_be_refused = within(url, TIMEOUT, handshake).await;
    }
    observed.client_issuers.is_some()
}

impl ResolvesClientCert for Recorder {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.observed().client_issuers = Some(issuers.iter().map(|it| it.to_vec()).collect());
        self.own.resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Recorder {
    fn observed(&self) -> MutexGuard<'_, TlsObservation> {
        self.observed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) {
        let mut observed = self.observed();
        observed.issuer = Some(issuer_of(certificate).unwrap_or_default().to_vec());
        observed.distrust = match &self.verifier {
            Some(verifier) => {
                let verdict =
                    verifier.verify_server_cert(certificate, chain, name, &[], UnixTime::now());
                verdict.err().map(|why| why.to_string())
            }
            None => Some("--source-ca is not set".into()),
        };
    }
}
