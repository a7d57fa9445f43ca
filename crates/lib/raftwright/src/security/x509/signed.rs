//! The outer structure that certificates and revocation lists share: the signed content, the
//! signature algorithm, and the issuer's signature.

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error};
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{Decode, Encode};

use super::keys::{ALGORITHMS, verify_signature};
use super::{bad_encoding, rejection};

/// The three parts, exactly as they were received. The content is not decoded, because encoding it
/// again might not reproduce the bytes that were signed.
pub(super) struct Signed<'a> {
    pub(super) content: AnyRef<'a>,
    algorithm: AnyRef<'a>,
    signature: BitStringRef<'a>,
}

impl<'a> Signed<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Self, Error> {
        let parts = Vec::<AnyRef<'a>>::from_der(bytes).map_err(bad_encoding)?;
        let [content, algorithm, signature] = parts[..] else {
            return Err(CertificateError::BadEncoding.into());
        };
        Ok(Self { content, algorithm, signature: signature.decode_as().map_err(bad_encoding)? })
    }

    /// Verifies that the content was signed with the key of `issuer`.
    pub(super) fn verify(&self, issuer: &CertificateDer<'_>) -> Result<(), Error> {
        let mut algorithms = ALGORITHMS.all.to_vec();
        algorithms.retain(|known| known.signature_alg_id().as_ref() == self.algorithm.value());
        if algorithms.is_empty() {
            return Err(rejection("its signature algorithm is weak or unknown"));
        }
        let content = self.content.to_der().map_err(bad_encoding)?;
        let signature = self.signature.as_bytes().ok_or(CertificateError::BadEncoding)?;
        verify_signature(issuer, &algorithms, &content, signature)
    }
}
