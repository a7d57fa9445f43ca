//! Parses and verifies X.509 certificates.
//!
//! The webpki crate enforces the rules of the public web PKI. Private certificate authorities (CAs)
//! often break those rules, and etcd accepts their certificates anyway. For compatibility, a
//! second, narrow check in `direct` can accept three kinds of certificates that webpki rejects:
//!
//! - X.509 version 1 certificates
//! - end-entity certificates with `CA:TRUE`
//! - certificates whose extended key usage is `anyExtendedKeyUsage`
//!
//! Conversely, webpki ignores the limits that a trusted CA states for itself, so `limits` checks
//! them.

mod direct;
pub(crate) mod fields;
pub(crate) mod keys;
pub(crate) mod lifetime;
mod limits;
pub(crate) mod names;
pub(crate) mod revocation;
mod signed;
pub(crate) mod trust;

use rustls::{CertificateError, Error, OtherError};

/// Wraps a rejection reason for which rustls has no error variant.
fn rejection(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    CertificateError::Other(OtherError(why.into().into())).into()
}

fn bad_encoding<E>(_: E) -> Error {
    CertificateError::BadEncoding.into()
}
