//! The check of a certificate that is trusted itself, or signed directly by a trusted issuer.
//!
//! It builds no chain, so nothing that the other end sends can act as an issuer. It relies on no check that webpki
//! has made before, because webpki stops at the first fault.

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use webpki::EndEntityCert;
use x509_cert::der::Decode;
use x509_cert::der::oid::db::rfc5280::ANY_EXTENDED_KEY_USAGE;
use x509_cert::der::oid::{AssociatedOid, ObjectIdentifier};
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, NameConstraints};

use super::fields::{Certificate, is_version_1, issuer_of, subject_of};
use super::revocation::RevocationLists;
use super::signed::Signed;
use super::{bad_encoding, refusal};

/// What a certificate is checked against.
pub(super) struct DirectCheck<'a> {
    pub(super) trusted: &'a [CertificateDer<'static>],
    pub(super) revoked: &'a RevocationLists,
    /// The extended key usage of a client, or that of a server.
    pub(super) purpose: ObjectIdentifier,
    pub(super) now: UnixTime,
}

impl DirectCheck<'_> {
    /// Returns the last word on a certificate that webpki has refused for this reason.
    pub(super) fn reconsider(&self, shown: &CertificateDer<'_>, why: Error) -> Result<(), Error> {
        if self.trusted.contains(shown) && why != CertificateError::Revoked.into() {
            return self.check_leaf(shown, None);
        }
        let Some(kind) = unusual_kind(&why) else { return Err(why) };
        let name = issuer_of(shown).ok_or(CertificateError::BadEncoding)?;
        let mut verdict =
            Err(refusal(format!("{kind}, and it is not signed directly by a trusted CA")));
        let mut is_authentic = false;
        // While a CA is renewed, several certificates have its name.
        for issuer in self.trusted.iter().filter(|it| subject_of(it) == Some(name)) {
            // The signature comes first, so that nothing from a stranger is decoded in depth.
            match Signed::parse(shown)?.verify(issuer) {
                Ok(()) => {
                    is_authentic = true;
                    verdict = self.check_issuer(issuer);
                    if verdict.is_ok() {
                        return self.check_leaf(shown, Some(issuer));
                    }
                }
                Err(_) if is_authentic => {}
                Err(error) => verdict = Err(error),
            }
        }
        verdict
    }

    fn check_leaf(
        &self,
        leaf: &CertificateDer<'_>,
        issuer: Option<&CertificateDer<'_>>,
    ) -> Result<(), Error> {
        let parsed = self.check_alone(leaf)?;
        let name = issuer_of(leaf).ok_or(CertificateError::BadEncoding)?;
        self.revoked.check(name, parsed.tbs_certificate().serial_number().as_bytes(), issuer)
    }

    fn check_issuer(&self, issuer: &CertificateDer<'_>) -> Result<(), Error> {
        let parsed = self.check_alone(issuer).map_err(|error| match error {
            Error::InvalidCertificate(why) => refusal(format!("its issuer is not valid: {why}")),
            other => other,
        })?;
        let usage = extension::<KeyUsage>(&parsed)?;
        if !is_ca(issuer)? || usage.is_some_and(|usage| !usage.key_cert_sign()) {
            return Err(refusal("its issuer may not sign certificates"));
        }
        if extension::<NameConstraints>(&parsed)?.is_some() {
            return Err(refusal(
                "its issuer has name constraints, which cannot be checked for this kind of certificate",
            ));
        }
        Ok(())
    }

    /// Checks what holds for a certificate and its issuer alike.
    fn check_alone(&self, certificate: &CertificateDer<'_>) -> Result<Certificate, Error> {
        if !is_version_1(certificate) {
            // This refuses other versions, and extensions that are critical but unknown.
            EndEntityCert::try_from(certificate).map_err(refusal)?;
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
            return Ok(parsed);
        };
        Err(fault.into())
    }
}

/// Returns `true` if a trusted certificate also vouches for others.
pub(super) fn is_ca(trusted: &CertificateDer<'_>) -> Result<bool, Error> {
    // Version 1 cannot say `CA:TRUE`. Its roots are known by being their own issuers.
    if is_version_1(trusted) {
        return Ok(issuer_of(trusted) == subject_of(trusted));
    }
    let parsed = Certificate::from_der(trusted).map_err(bad_encoding)?;
    Ok(extension::<BasicConstraints>(&parsed)?.is_some_and(|constraints| constraints.ca))
}

/// Describes a refusal by webpki, if it is one for which etcd may accept the certificate.
fn unusual_kind(why: &Error) -> Option<&'static str> {
    match why {
        Error::InvalidCertificate(CertificateError::InvalidPurposeContext { .. }) => {
            Some("an extended key usage in its chain does not name this use")
        }
        Error::InvalidCertificate(CertificateError::Other(other)) => {
            match other.0.downcast_ref()? {
                webpki::Error::UnsupportedCertVersion => {
                    Some("its chain is not all of X.509 version 3")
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
