//! A fallback check for certificates that webpki rejects but etcd accepts. It accepts a certificate
//! only if the certificate is itself trusted, or is signed directly by a trusted certificate
//! authority (CA).
//!
//! For example, webpki rejects a client certificate that has `CA:TRUE`. This check then:
//!
//! 1. finds the trusted certificates whose subject matches the certificate's issuer;
//! 2. verifies the certificate's signature with their keys;
//! 3. checks that the signer is a currently valid CA without name constraints;
//! 4. checks the certificate's own validity period and extended key usage.
//!
//! No chain is built, so nothing that the remote end sends can act as an issuer. The check also
//! assumes nothing about what webpki has verified, because webpki stops at the first problem.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use webpki::EndEntityCert;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ANY_EXTENDED_KEY_USAGE;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, NameConstraints};

use super::fields::{Certificate, is_version_1, issuer_of, subject_of};
use super::limits::check_ca;
use super::signed::Signed;
use super::{bad_encoding, rejection};

/// The inputs for checking a certificate.
pub(super) struct DirectCheck<'a> {
    pub(super) trusted: &'a [CertificateDer<'static>],
    /// The required extended key usage: client authentication or server authentication.
    pub(super) purpose: ObjectIdentifier,
    pub(super) now: UnixTime,
}

impl DirectCheck<'_> {
    /// Makes the final decision on a certificate that webpki has rejected with the error `why`.
    pub(super) fn reconsider(
        &self,
        presented: &CertificateDer<'_>,
        why: Error,
    ) -> Result<(), Error> {
        if self.trusted.contains(presented) {
            return self.check_content(presented);
        }
        let Some(kind) = unusual_kind(&why) else { return Err(why) };
        let name = issuer_of(presented).ok_or(CertificateError::BadEncoding)?;

        let mut verdict =
            Err(rejection(format!("{kind}, and it is not signed directly by a trusted CA")));
        let mut is_authentic = false;
        // While a CA is being renewed, several trusted certificates have the same subject.
        for issuer in self.trusted.iter().filter(|it| subject_of(it) == Some(name)) {
            // Verify the signature first, so that unauthenticated input is never parsed in depth.
            match Signed::parse(presented)?.verify(issuer) {
                Ok(()) => {
                    is_authentic = true;
                    verdict = self.check_issuer(issuer);
                    if verdict.is_ok() {
                        return self.check_content(presented);
                    }
                }
                // If an issuer did sign the certificate, keep the more useful error from that
                // issuer.
                Err(_) if is_authentic => {}
                Err(error) => verdict = Err(error),
            }
        }
        verdict
    }

    /// Checks that a trusted certificate is currently allowed to issue certificates.
    fn check_issuer(&self, issuer: &CertificateDer<'_>) -> Result<(), Error> {
        check_ca(issuer, 0, self.purpose, self.now)?;
        let parsed = Certificate::from_der(issuer).map_err(bad_encoding)?;
        if !is_ca(issuer)? {
            return Err(rejection("its issuer may not sign certificates"));
        }
        if extension::<NameConstraints>(&parsed)?.is_some() {
            return Err(rejection(
                "its issuer has name constraints, which cannot be checked for this kind of \
                 certificate",
            ));
        }
        Ok(())
    }

    /// Checks the version, validity period and purpose of a certificate.
    fn check_content(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        if !is_version_1(certificate) {
            // This rejects versions other than 3, and unknown critical extensions.
            EndEntityCert::try_from(certificate).map_err(rejection)?;
        }
        let parsed = Certificate::from_der(certificate).map_err(bad_encoding)?;
        let content = parsed.tbs_certificate();
        let fits =
            |usage: &ObjectIdentifier| [self.purpose, ANY_EXTENDED_KEY_USAGE].contains(usage);
        let fault = if content.signature() != parsed.signature_algorithm() {
            CertificateError::BadEncoding
        } else if self.now.as_secs() > content.validity().not_after.to_unix_duration().as_secs() {
            CertificateError::Expired
        } else if self.now.as_secs() < content.validity().not_before.to_unix_duration().as_secs() {
            CertificateError::NotValidYet
        } else if extension::<ExtendedKeyUsage>(&parsed)?.is_some_and(|it| !it.0.iter().any(fits)) {
            CertificateError::InvalidPurpose
        } else {
            return Ok(());
        };
        Err(fault.into())
    }
}

/// Returns `true` if a trusted certificate may issue other certificates.
pub(super) fn is_ca(trusted: &CertificateDer<'_>) -> Result<bool, Error> {
    // Version 1 has no extensions and so no `CA:TRUE`. Treat a self-issued certificate as a root
    // CA.
    if is_version_1(trusted) {
        return Ok(issuer_of(trusted) == subject_of(trusted));
    }
    let parsed = Certificate::from_der(trusted).map_err(bad_encoding)?;
    Ok(extension::<BasicConstraints>(&parsed)?.is_some_and(|constraints| constraints.ca))
}

/// Describes a webpki error if etcd might accept the certificate despite that error. Returns `None`
/// for all other errors.
fn unusual_kind(why: &Error) -> Option<&'static str> {
    match why {
        Error::InvalidCertificate(CertificateError::InvalidPurposeContext { .. }) => {
            Some("an extended key usage in its chain does not allow this use")
        }
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref()? {
                webpki::Error::UnsupportedCertVersion => {
                    Some("its chain has a certificate that is not X.509 version 3")
                }
                webpki::Error::CaUsedAsEndEntity => Some("it has CA:TRUE"),
                _ => None,
            }
        }
        _ => None,
    }
}

fn extension<'a, T: Decode<'a> + AssociatedOid>(of: &'a Certificate) -> Result<Option<T>, Error> {
    let found = of.tbs_certificate().get_extension::<T>().map_err(bad_encoding)?;
    Ok(found.map(|(_is_critical, value)| value))
}
