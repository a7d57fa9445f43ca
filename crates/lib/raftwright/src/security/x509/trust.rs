//! The rustls verifiers that decide whether the remote end's certificate is trusted. They try
//! webpki first, and fall back to a [`DirectCheck`].

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};
use x509_cert::der::oid::db::rfc5280::{ID_KP_CLIENT_AUTH, ID_KP_SERVER_AUTH};

use super::direct::{DirectCheck, is_ca};
use super::fields::is_version_1;
use super::keys::{ALGORITHMS, verify_tls12, verify_tls13};
use super::lifetime::ExpiredCertificates;
use super::names::AllowedNames;
use super::rejection;
use super::revocation::RevocationLists;
use crate::security::tls::provider;

/// A verifier for server certificates.
#[derive(Debug)]
pub struct TrustedServers {
    trusted: Vec<CertificateDer<'static>>,
    issuers: RootCertStore,
    revoked: Arc<RevocationLists>,
}

/// A verifier for the certificates of clients, and of members that connect to this server.
#[derive(Debug)]
pub struct TrustedClients {
    trusted: Vec<CertificateDer<'static>>,
    issuers: Arc<RootCertStore>,
    subjects: Vec<DistinguishedName>,
    revoked: Arc<RevocationLists>,
    allowed: AllowedNames,
    /// `None` if none of the trusted certificates is a CA.
    webpki: Option<Arc<dyn ClientCertVerifier>>,
    /// Receives the certificates that are rejected only because they have expired.
    pub(crate) expired: Arc<ExpiredCertificates>,
}

impl TrustedServers {
    /// Creates a verifier that accepts the `trusted` certificates themselves, and any certificate
    /// issued by a CA among them.
    #[must_use]
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        Self { issuers: issuers_among(&trusted), trusted, revoked: Arc::default() }
    }

    /// Makes the verifier reject the `revoked` certificates.
    pub(crate) fn without(self, revoked: Arc<RevocationLists>) -> Self {
        Self { revoked, ..self }
    }
}

impl TrustedClients {
    /// Creates a verifier that accepts the `trusted` certificates and those that they have issued,
    /// unless they are `revoked` or lack an `allowed` name.
    ///
    /// # Errors
    /// Fails if none of the `trusted` certificates can be parsed.
    pub fn new(
        trusted: Vec<CertificateDer<'static>>,
        revoked: Arc<RevocationLists>,
        allowed: AllowedNames,
    ) -> Result<Self, VerifierBuilderError> {
        let mut all = RootCertStore::empty();
        all.add_parsable_certificates(trusted.iter().cloned());
        let issuers = Arc::new(issuers_among(&trusted));
        let built =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&issuers), Arc::new(provider()))
                .build();
        let webpki = match built {
            Err(VerifierBuilderError::NoRootAnchors) if !all.is_empty() => None,
            built => Some(built?),
        };
        Ok(Self {
            trusted,
            issuers,
            subjects: all.subjects(),
            revoked,
            allowed,
            webpki,
            expired: Arc::default(),
        })
    }

    fn verify_at(
        &self,
        presented: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let Self { trusted, issuers, revoked, allowed, webpki, .. } = self;
        let verdict = match webpki {
            Some(webpki) => webpki.verify_client_cert(presented, chain, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let direct = DirectCheck { trusted, purpose: ID_KP_CLIENT_AUTH, now };
        verdict
            .and_then(|_| direct.check_limits(presented, chain, &issuers.roots))
            .or_else(|why| direct.reconsider(presented, why))?;
        revoked.check(presented, chain)?;
        allowed.check(presented).map_err(rejection)
    }
}

impl ServerCertVerifier for TrustedServers {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // As in etcd, the common name is not accepted as a host name.
        if is_version_1(presented) {
            return Err(rejection("it is an X.509 version 1 certificate, so it names no host"));
        }
        let parsed = ParsedCertificate::try_from(presented)?;
        let Self { trusted, issuers, revoked } = self;
        let direct = DirectCheck { trusted, purpose: ID_KP_SERVER_AUTH, now };
        verify_server_cert_signed_by_trust_anchor(&parsed, issuers, chain, now, ALGORITHMS.all)
            .and_then(|()| direct.check_limits(presented, chain, &issuers.roots))
            .or_else(|why| direct.reconsider(presented, why))?;
        revoked.check(presented, chain)?;
        verify_server_name(&parsed, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

impl ClientCertVerifier for TrustedClients {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verdict = self.verify_at(presented, chain, now);
        // Anyone can make an expired certificate, so report only one that was valid before.
        if let Err(Error::InvalidCertificate(CertificateError::ExpiredContext {
            not_after, ..
        })) = verdict
            && self.verify_at(presented, chain, not_after).is_ok()
        {
            self.expired.note(presented, not_after);
        }
        verdict.map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// Builds webpki's root store from the trusted certificates, leaving out those that are known not
/// to be CAs.
///
/// webpki treats every root as an issuer. Without this filter, a client whose own certificate is
/// trusted could issue itself a certificate with any name.
fn issuers_among(trusted: &[CertificateDer<'static>]) -> RootCertStore {
    let mut issuers = RootCertStore::empty();
    issuers.add_parsable_certificates(trusted.iter().filter(|it| is_ca(it) != Ok(false)).cloned());
    issuers
}
