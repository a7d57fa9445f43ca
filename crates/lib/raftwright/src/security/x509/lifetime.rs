//! Determines until when a certificate is accepted. That also depends on its issuers.
//!
//! The result is only reported, and never decides whether a connection is allowed.

use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime};

use raftwright_protocol::{MemberProblem, ProblemKind};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::der::DateTime;

use super::fields::{
    common_name_in_certificate, expiry_of, issuer_of, name_in_certificate, subject_of,
};
use super::signed::Signed;
use crate::threads::lock;

/// An expired certificate is reported for this long after its last use. gRPC clients retry at least every
/// two minutes.
const REPORT_TIME: Duration = Duration::from_secs(150);

/// The latest series of connections that were rejected because a trusted certificate had expired.
#[derive(Debug, Default)]
pub(crate) struct ExpiredCertificates(Mutex<Option<Rejections>>);

#[derive(Debug)]
struct Rejections {
    first: Instant,
    last: Instant,
    /// The expiry of the last certificate, and a sentence about it.
    not_after: UnixTime,
    text: String,
}

impl ExpiredCertificates {
    pub(super) fn note(&self, certificate: &CertificateDer<'_>, not_after: UnixTime) {
        let name =
            common_name_in_certificate(certificate).or_else(|| name_in_certificate(certificate));
        let date = DateTime::from_unix_duration(Duration::from_secs(not_after.as_secs()));
        let date = date.map(|date| date.to_string()).unwrap_or_default();
        let text = format!("the certificate of {:?} expired at {date}", name.unwrap_or_default());
        let (mut series, last) = (lock(&self.0), Instant::now());
        let first =
            series.take().filter(|it| last - it.last < REPORT_TIME).map_or(last, |it| it.first);
        *series = Some(Rejections { first, last, not_after, text });
    }

    /// Describes the certificate that was just rejected, if it expired at `not_after`.
    pub(crate) fn describe(&self, not_after: UnixTime) -> Option<String> {
        lock(&self.0).as_ref().filter(|it| it.not_after == not_after).map(|it| it.text.clone())
    }

    pub(crate) fn problem(&self) -> Option<MemberProblem> {
        let series = lock(&self.0);
        let Rejections { first, last, text, .. } = series.as_ref()?;
        let summary = "expired certificate rejected";
        let problem = MemberProblem::new(ProblemKind::PeerCertificateExpired, summary, text);
        let [first_ms, last_ms] = [first, last].map(|at| at.elapsed().as_millis() as u64);
        (last.elapsed() < REPORT_TIME).then(|| problem.during(first_ms, last_ms))
    }
}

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
