//! A TLS handshake that records what the server shows and asks for.
//!
//! It goes on with any server, so its connection must carry no password and no token.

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

/// What a server has shown in a handshake. Names of issuers are in the format DER.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TlsObservation {
    /// Issuer of its certificate; `None` if it has sent none.
    pub(super) issuer: Option<Vec<u8>>,
    /// Reason why a client with the source's CA refuses that certificate.
    pub(super) distrust: Option<String>,
    /// Issuers of which it wants a client certificate; `None` if it asks for none.
    pub(super) client_issuers: Option<BTreeSet<Vec<u8>>>,
}

#[derive(Debug)]
struct Recorder {
    verifier: Option<TrustedServers>,
    own: Arc<dyn ResolvesClientCert>,
    shown: Mutex<TlsObservation>,
}

/// Does a handshake with the certificate for the source, if there is one. Fills `shown` even if that fails.
pub(super) async fn shake_hands<S: Stream>(
    config: &SourceConfig,
    host: &str,
    stream: S,
    shown: &mut TlsObservation,
) -> Result<TlsStream<S>, Failure> {
    let mut tls = client_config(Vec::new(), config.certificate.as_ref())?;
    let verifier = config.issuers().ok().map(TrustedServers::new);
    let own = tls.client_auth_cert_resolver;
    let recorder = Arc::new(Recorder { verifier, own, shown: Mutex::default() });
    tls.client_auth_cert_resolver = Arc::<Recorder>::clone(&recorder);
    let inspector = Arc::clone(&recorder);
    accept_any_server(
        &mut tls,
        Box::new(move |own, chain, name| inspector.record_certificate(own, chain, name)),
    );
    let name = ServerName::try_from(host.to_owned())?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, stream).await;
    shown.clone_from(&recorder.shown());
    Ok(stream?)
}

/// Returns `true` if the source asks for a client certificate at a URL, and there is none.
pub(super) async fn lacks_certificate(config: &SourceConfig, url: &ClientUrl) -> bool {
    let mut shown = TlsObservation::default();
    if url.is_tls && config.certificate.is_none() {
        let shake = async { shake_hands(config, url.host(), dial(url).await?, &mut shown).await };
        let _may_be_refused = within(url, TIMEOUT, shake).await;
    }
    shown.client_issuers.is_some()
}

impl ResolvesClientCert for Recorder {
    fn resolve(&self, issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.shown().client_issuers = Some(issuers.iter().map(|it| it.to_vec()).collect());
        self.own.resolve(issuers, schemes)
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl Recorder {
    fn shown(&self) -> MutexGuard<'_, TlsObservation> {
        self.shown.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record_certificate(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) {
        let mut shown = self.shown();
        shown.issuer = Some(issuer_of(certificate).unwrap_or_default().to_vec());
        shown.distrust = match &self.verifier {
            Some(verifier) => {
                let verdict =
                    verifier.verify_server_cert(certificate, chain, name, &[], UnixTime::now());
                verdict.err().map(|why| why.to_string())
            }
            None => Some("there is no --source-ca".into()),
        };
    }
}
