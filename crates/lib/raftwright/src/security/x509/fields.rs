//! Extracts fields from X.509 certificates. These functions do not verify the certificate.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Tag, TagNumber, Tagged};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::name::Name;
use x509_cert::time::Validity;

use super::signed::Signed;

/// A fully parsed certificate. The `Raw` profile allows serial numbers of any length, as webpki
/// does.
pub(super) type Certificate = CertificateInner<Raw>;

/// The main fields of a certificate, still DER-encoded.
///
/// Locating them is cheap even for malicious input. It also works for every certificate that webpki
/// accepts, including those with extensions that [`Certificate`] cannot represent.
struct RawFields<'a> {
    serial: AnyRef<'a>,
    issuer: AnyRef<'a>,
    validity: AnyRef<'a>,
    subject: AnyRef<'a>,
    extensions: Option<AnyRef<'a>>,
}

/// An extension whose object identifier and value are still DER-encoded.
pub(super) struct RawExtension<'a> {
    pub(super) id: &'a [u8],
    pub(super) is_critical: bool,
    pub(super) value: &'a [u8],
}

/// Returns the name that identifies a client: the certificate's first URI, or otherwise its first
/// DNS name. The user name is
/// [`CERTIFICATE_PREFIX`](raftwright_protocol::users::CERTIFICATE_PREFIX) followed by this name.
#[must_use]
pub fn name_in_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    let name = parsed.valid_uri_names().next().or_else(|| parsed.valid_dns_names().next());
    name.map(str::to_owned)
}

/// Returns the common name (CN) of a certificate's subject. If there are several, this returns the
/// last one.
#[must_use]
pub fn common_name_in_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject: Name = raw_fields(certificate)?.subject.decode_as().ok()?;
    let name = &subject.iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?.value;
    if !matches!(name.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String) {
        return None;
    }
    str::from_utf8(name.value()).ok().map(str::to_owned)
}

/// Returns the bytes of a certificate's serial number.
pub(super) fn serial_of(certificate: &[u8]) -> Option<&[u8]> {
    Some(raw_fields(certificate)?.serial.value())
}

/// Returns the DER-encoded name of a certificate's issuer, without the outer tag and length.
pub(super) fn issuer_of(certificate: &[u8]) -> Option<&[u8]> {
    Some(raw_fields(certificate)?.issuer.value())
}

/// Returns the time at which a certificate expires.
pub(crate) fn expiry_of(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let validity: Validity<Raw> = raw_fields(certificate)?.validity.decode_as().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(validity.not_after.to_unix_duration())
}

/// Returns the time from which a certificate is valid.
pub(crate) fn start_of(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let validity: Validity<Raw> = raw_fields(certificate)?.validity.decode_as().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(validity.not_before.to_unix_duration())
}

/// Returns `true` if a certificate has no subject alternative name extension. Version 1
/// certificates never have one.
pub(crate) fn lacks_alternative_names(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|parsed| {
        matches!(parsed.tbs_certificate().get_extension::<SubjectAltName>(), Ok(None))
    })
}

/// Returns the name of a certificate's subject, in the same form as [`issuer_of`].
pub(super) fn subject_of(certificate: &[u8]) -> Option<&[u8]> {
    Some(raw_fields(certificate)?.subject.value())
}

/// Returns the extensions of a certificate, or `None` if they are malformed.
pub(super) fn extensions_of(certificate: &[u8]) -> Option<Vec<RawExtension<'_>>> {
    let Some(extensions) = raw_fields(certificate)?.extensions else { return Some(Vec::new()) };
    let extensions = Vec::<Vec<AnyRef<'_>>>::from_der(extensions.value()).ok()?;
    let parsed = extensions.into_iter().map(|parts| {
        let (id, is_critical, value) = match parts[..] {
            [id, value] => (id, false, value),
            [id, critical, value] => (id, critical.value() != [0], value),
            _ => return None,
        };
        Some(RawExtension { id: id.value(), is_critical, value: value.value() })
    });
    parsed.collect()
}

/// Returns `true` for an X.509 version 1 certificate, which has no version field and no extensions.
pub(super) fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    matches!(EndEntityCert::try_from(certificate), Err(webpki::Error::UnsupportedCertVersion))
        && webpki::anchor_from_trusted_cert(certificate).is_ok()
}

fn raw_fields(certificate: &[u8]) -> Option<RawFields<'_>> {
    let fields: Vec<AnyRef<'_>> = Signed::parse(certificate).ok()?.content.decode_as().ok()?;
    // Skip the optional version (RFC 5280, section 4.1).
    let mut rest = fields.into_iter().skip_while(|field| field.tag() != Tag::Integer);
    let (serial, _algorithm) = (rest.next()?, rest.next()?);
    let (issuer, validity, subject) = (rest.next()?, rest.next()?, rest.next()?);
    let tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
    let extensions = rest.find(|field| field.tag() == tag);
    Some(RawFields { serial, issuer, validity, subject, extensions })
}
