//! The envelope of certificates and revocation lists: a content, and the signature of its issuer.

use rustls::pki_types::CertificateDer;
use rustls::{CertificateError, Error};
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::{Decode, Encode};

use super::keys::{ALGORITHMS, verify_signature};
use super::{bad_encoding, refusal};

/// The parts as they were sent. A content that is decoded and encoded again may differ from what was signed.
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

    /// Checks that the key of this issuer has signed the content.
    pub(super) fn verify(&self, issuer: &CertificateDer<'_>) -> Result<(), Error> {
        let mut algorithms = ALGORITHMS.all.to_vec();
        algorithms.retain(|known| known.signature_alg_id().as_ref() == self.algorithm.value());
        if algorithms.is_empty() {
            return Err(refusal("the algorithm of its signature is weak or unknown"));
        }
        let content = self.content.to_der().map_err(bad_encoding)?;
        let signature = self.signature.as_bytes().ok_or(CertificateError::BadEncoding)?;
        verify_signature(issuer, &algorithms, &content, signature)
    }
}
