//! The key in a certificate. The functions of rustls for it refuse certificates of version 1.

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

/// The algorithms for all signatures. MD5, SHA-1 and RSA with less than 2048 bits are not among them.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| provider().signature_verification_algorithms);

/// Returns a chain of certificates with the key of the first one, to show them in handshakes.
///
/// # Errors
/// The certificate or the key cannot be read, or they do not belong together.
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

/// Checks that the other end of a handshake of TLS 1.2 has the key of its certificate.
///
/// # Errors
/// The signature does not prove it.
pub fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if !is_version_1(certificate) {
        return verify_tls12_signature(message, certificate, signed, &ALGORITHMS);
    }
    // In TLS 1.2 a scheme names no curve, so it stands for several algorithms.
    let known = ALGORITHMS.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
    let (_, algorithms) = known.ok_or(CertificateError::BadSignature)?;
    verify_signature(certificate, algorithms, message, signed.signature())?;
    Ok(HandshakeSignatureValid::assertion())
}

/// Checks that the other end of a handshake of TLS 1.3 has the key of its certificate.
///
/// # Errors
/// The signature does not prove it.
pub fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature_with_raw_key(message, &public_key(certificate)?, signed, &ALGORITHMS)
}

/// Checks that the key of a certificate has signed a message with one of these algorithms.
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
    // Only this parser of webpki reads version 1. To call it puts no trust in the certificate.
    Ok(spki_for_anchor(&anchor_from_trusted_cert(certificate).map_err(bad_encoding)?))
}
