//! Enforces the limits that a CA's own certificate states: its validity period, key usage, extended
//! key usage and path length.
//!
//! webpki keeps only the name, key and name constraints of a trusted CA. Without these checks, a CA
//! in a company's bundle that may only vouch for servers could issue a certificate for the user
//! `root`. The rules are those of Go's `crypto/x509`, which etcd uses.

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, TrustAnchor, UnixTime};
use rustls::{CertificateError, Error};
use webpki::{EndEntityCert, KeyUsage, VerifiedPath, anchor_from_trusted_cert};
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::ObjectIdentifier;
use x509_cert::der::oid::db::rfc5280 as oids;
use x509_cert::der::{Decode, Tag, Tagged};

use super::direct::{DirectCheck, is_ca};
use super::fields::{RawExtension, expiry_of, extensions_of, start_of};
use super::keys::ALGORITHMS;
use super::{bad_encoding, rejection};

/// Extensions that a CA may mark as critical, besides those that [`check_ca`] enforces.
const OTHER_KNOWN_EXTENSIONS: [ObjectIdentifier; 7] = [
    oids::ID_CE_SUBJECT_ALT_NAME,
    oids::ID_CE_NAME_CONSTRAINTS,
    oids::ID_CE_CRL_DISTRIBUTION_POINTS,
    oids::ID_CE_CERTIFICATE_POLICIES,
    oids::ID_CE_POLICY_MAPPINGS,
    oids::ID_CE_POLICY_CONSTRAINTS,
    oids::ID_CE_INHIBIT_ANY_POLICY,
];

/// The position of `keyCertSign` in the key usage (RFC 5280, section 4.2.1.3).
const KEY_CERT_SIGN: usize = 5;

impl DirectCheck<'_> {
    /// Checks that a certificate which webpki has accepted has a path to one of the `anchors` on
    /// which every CA stays within its limits.
    ///
    /// rustls does not reveal the path that it found, and another path may be the valid one, for
    /// example while a CA is being renewed. This therefore searches again.
    pub(super) fn check_limits(
        &self,
        presented: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        anchors: &[TrustAnchor<'_>],
    ) -> Result<(), Error> {
        let violation = Cell::new(None);
        let accept = |path: &VerifiedPath<'_>| {
            self.check_path(path).map_err(|why| {
                violation.set(Some(why));
                webpki::Error::UnknownIssuer
            })
        };
        let usage = if self.purpose == oids::ID_KP_SERVER_AUTH {
            KeyUsage::server_auth()
        } else {
            KeyUsage::client_auth()
        };
        let leaf = EndEntityCert::try_from(presented).map_err(rejection)?;
        leaf.verify_for_usage(ALGORITHMS.all, anchors, chain, self.now, usage, None, Some(&accept))
            .map(drop)
            .map_err(|why| violation.take().unwrap_or_else(|| rejection(why)))
    }

    fn check_path(&self, path: &VerifiedPath<'_>) -> Result<(), Error> {
        let mut below = 0;
        for intermediate in path.intermediate_certificates() {
            check_ca(&intermediate.der(), below, self.purpose, self.now)?;
            below += 1;
        }
        // A renewed CA may have the same name and key as its predecessor, so try each of them.
        let is_anchor = |trusted: &&CertificateDer<'_>| {
            anchor_from_trusted_cert(trusted).is_ok_and(|anchor| anchor == *path.anchor())
                && is_ca(trusted) != Ok(false)
        };
        let mut verdict = Err(CertificateError::UnknownIssuer.into());
        for trusted in self.trusted.iter().filter(is_anchor) {
            verdict = verdict.or_else(|_| check_ca(trusted, below, self.purpose, self.now));
        }
        verdict
    }
}

/// Checks that `ca` may vouch for a certificate with this `purpose` at the time `now`, through
/// `below` intermediate CAs.
pub(super) fn check_ca(
    ca: &CertificateDer<'_>,
    below: usize,
    purpose: ObjectIdentifier,
    now: UnixTime,
) -> Result<(), Error> {
    let invalid = |why: &str| Err(rejection(format!("its issuer is not valid: {why}")));
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
    if expiry_of(ca).is_some_and(|expiry| now > expiry) {
        return invalid("Expired");
    }
    if start_of(ca).is_some_and(|start| now < start) {
        return invalid("NotValidYet");
    }

    let extensions = extensions_of(ca).ok_or(CertificateError::BadEncoding)?;
    for RawExtension { id, is_critical, value } in extensions {
        let is = |known: &ObjectIdentifier| known.as_bytes() == id;
        let elements = || Vec::<AnyRef<'_>>::from_der(value).map_err(bad_encoding);
        if is(&oids::ID_CE_KEY_USAGE) {
            let usage = BitStringRef::from_der(value).map_err(bad_encoding)?;
            if usage.bits().any(|bit| bit) && usage.bits().nth(KEY_CERT_SIGN) != Some(true) {
                return Err(rejection("its issuer may not sign certificates"));
            }
        } else if is(&oids::ID_CE_EXT_KEY_USAGE) {
            let fitting = [purpose.as_bytes(), oids::ANY_EXTENDED_KEY_USAGE.as_bytes()];
            let usages = elements()?;
            if !usages.is_empty() && !usages.iter().any(|it| fitting.contains(&it.value())) {
                return invalid("InvalidPurpose");
            }
        } else if is(&oids::ID_CE_BASIC_CONSTRAINTS) {
            let limit = elements()?.into_iter().find(|it| it.tag() == Tag::Integer);
            // As in Go, a negative number is no limit.
            let limit = limit.and_then(|it| it.decode_as::<u32>().ok());
            if let Some(limit) = limit.filter(|limit| below > *limit as usize) {
                return Err(rejection(format!(
                    "its chain has {below} intermediate CAs below a CA with path length {limit}"
                )));
            }
        } else if is_critical && !OTHER_KNOWN_EXTENSIONS.iter().any(is) {
            return invalid("UnsupportedCriticalExtension");
        }
    }
    Ok(())
}
