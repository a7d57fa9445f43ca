//! Builds the TLS configuration of a gRPC client from PEM files.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raftwright::internal::{TrustedServers, own_certificate, verify_tls12, verify_tls13};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::channel::Failure;

/// Returns a client configuration that trusts the CA certificates in `issuers`. To use a client
/// certificate, pass the paths of the certificate file and the key file in `own`.
pub(super) fn client_config(
    issuers: Vec<CertificateDer<'static>>,
    own: Option<&(PathBuf, PathBuf)>,
) -> Result<ClientConfig, Failure> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(TrustedServers::new(issuers)));
    let mut config = match own {
        None => builder.with_no_client_auth(),
        Some((chain, file)) => {
            let key = PrivateKeyDer::from_pem_file(file).map_err(in_file(file))?;
            let own = own_certificate(certificates(chain)?, key).map_err(in_file(file))?;
            builder.with_client_cert_resolver(own)
        }
    };
    config.alpn_protocols = vec![b"h2".into()];
    Ok(config)
}

/// Reads all certificates in a PEM file. Fails if the file contains none.
pub(super) fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let items = CertificateDer::pem_file_iter(file).map_err(in_file(file))?;
    let all = items.collect::<Result<Vec<_>, _>>().map_err(in_file(file))?;
    if all.is_empty() {
        return Err(in_file(file)("the file contains no certificate in PEM format"));
    }
    Ok(all)
}

/// Returns a function for `map_err` that prefixes an error with the path of a file.
fn in_file<E: Display>(file: &Path) -> impl Fn(E) -> Failure {
    move |why| format!("{}: {why}", file.display()).into()
}

/// Disables the verification of server certificates.
pub(super) fn accept_any_server(config: &mut ClientConfig) {
    let algorithms = config.crypto_provider().signature_verification_algorithms;
    config.dangerous().set_certificate_verifier(Arc::new(AnyServer { algorithms }));
}

/// A verifier that accepts every server certificate. It still verifies the handshake signatures.
#[derive(Debug)]
struct AnyServer {
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _chain: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
