//! Determines until when a certificate is accepted. That also depends on its issuers.
//!
//! The result is only reported, and never decides whether a connection is allowed.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;

use super::fields::{common_name_in_certificate, expiry_of, issuer_of, subject_of};
use super::signed::Signed;

/// When a certificate expires. Ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Expiry {
    pub(crate) at: SystemTime,
    /// The certificate's common name, if it has one.
    pub(crate) name: Option<String>,
}

/// Describes a path from a certificate through its issuers. A better path compares as greater.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IssuerPath {
    /// Whether the path ends at a trusted certificate.
    pub(crate) is_trusted: bool,
    /// The earliest expiry on the path.
    pub(crate) expiry: Expiry,
}

impl Expiry {
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        Some(Self { at: expiry_of(certificate)?, name: common_name_in_certificate(certificate) })
    }
}

/// Returns the best path from `certificate` through `chain` toward one of the `trusted`
/// certificates, or `None` if its expiry is unreadable.
///
/// A verifier needs only one valid path, so an old CA that is kept beside its successor is ignored.
pub(crate) fn best_path(
    certificate: &CertificateDer<'static>,
    chain: &[CertificateDer<'static>],
    trusted: &[CertificateDer<'static>],
) -> Option<IssuerPath> {
    let own = Expiry::of(certificate)?;
    if trusted.contains(certificate) {
        return Some(IssuerPath { is_trusted: true, expiry: own });
    }
    let is_issuer = |issuer: &&CertificateDer<'static>| {
        subject_of(issuer) == issuer_of(certificate)
            && Signed::parse(certificate).is_ok_and(|signed| signed.verify(issuer).is_ok())
    };
    let paths = trusted.iter().chain(chain).filter(is_issuer).filter_map(|issuer| {
        // A path uses each certificate once, so it ends even if two CAs have signed each other.
        let rest: Vec<_> = chain.iter().filter(|other| *other != issuer).cloned().collect();
        best_path(issuer, &rest, trusted)
    });
    Some(match paths.max() {
        Some(path) => IssuerPath { expiry: own.min(path.expiry), ..path },
        None => IssuerPath { is_trusted: false, expiry: own },
    })
}
