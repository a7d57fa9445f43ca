//! Key and signature checks for certificates. These replace the equivalent rustls functions, which
//! reject X.509 version 1 certificates.

use std::sync::{Arc, LazyLock};

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{
    CertificateDer, PrivateKeyDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer,
};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{CertificateError, DigitallySignedStruct, Error, InconsistentKeys};
use webpki::{RawPublicKeyEntity, anchor_from_trusted_cert, spki_for_anchor};

use super::bad_encoding;
use super::fields::is_version_1;
use crate::security::tls::provider;

/// The accepted signature algorithms. They exclude MD5, SHA-1, and RSA keys shorter than 2048 bits.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| provider().signature_verification_algorithms);

/// Combines a certificate chain with the private key of its first certificate, for use in TLS
/// handshakes.
///
/// # Errors
/// Fails if the certificate or the key cannot be parsed, or if they do not match.
pub fn own_certificate(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let pair = CertifiedKey::new(chain, provider().key_provider.load_private_key(key)?);
    if pair.key.public_key() != Some(public_key(pair.end_entity_cert()?)?) {
        return Err(InconsistentKeys::KeyMismatch.into());
    }
    Ok(Arc::new(pair.into()))
}

/// Verifies the TLS 1.2 handshake signature, which proves that the remote end holds the private key
/// of `certificate`.
///
/// # Errors
/// Fails if the signature is invalid or uses an unsupported scheme.
pub fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if !is_version_1(certificate) {
        return verify_tls12_signature(message, certificate, signed, &ALGORITHMS);
    }
    // A TLS 1.2 signature scheme does not specify the curve, so it can map to several algorithms.
    let known = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, algorithms) = known.ok_or(CertificateError::BadSignature)?;
    verify_signature(certificate, algorithms, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Verifies the TLS 1.3 handshake signature, which proves that the remote end holds the private key
/// of `certificate`.
///
/// # Errors
/// Fails if the signature is invalid or uses an unsupported scheme.
pub fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &ALGORITHMS)
}

/// Verifies that `message` was signed with the key of the certificate `signer`, using one of
/// `algorithms`.
pub(super) fn verify_signature(
    signer: &CertificateDer<'_>,
    algorithms: &[&dyn SignatureVerificationAlgorithm],
    message: &[u8],
    signature: &[u8],
) -> Result<(), Error> {
    let key = public_key(signer)?;
    let key = RawPublicKeyEntity::try_from(&key).map_err(bad_encoding)?;
    let is_valid =
        algorithms.iter().any(|it| key.verify_signature(*it, message, signature).is_ok());
    if is_valid { Ok(()) } else { Err(CertificateError::BadSignature.into()) }
}

fn public_key(certificate: &CertificateDer<'_>) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    // The trust anchor parser is the only webpki parser that supports version 1. Despite its name,
    // calling it does not make the certificate trusted.
    Ok(spki_for_anchor(&anchor_from_trusted_cert(certificate).map_err(bad_encoding)?))
}
