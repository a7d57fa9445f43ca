//! What a certificate says. Nothing here checks that it is true.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;
use x509_cert::certificate::{CertificateInner, Raw};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode, Tag, Tagged};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::name::Name;
use x509_cert::time::Validity;

use super::signed::Signed;

/// A decoded certificate. `Raw` allows serial numbers of any length, as webpki does.
pub(super) type Certificate = CertificateInner<Raw>;

/// Fields that are not decoded yet. To find them takes little time whatever a stranger sends, and works for all
/// that webpki accepts, even with an extension that [`Certificate`] cannot hold.
struct Outline<'a> {
    issuer: AnyRef<'a>,
    validity: AnyRef<'a>,
    subject: AnyRef<'a>,
}

/// Returns the name in the certificate of a client: its first URI, or else its first DNS name. With
/// [`CERTIFICATE_PREFIX`](raftwright_protocol::users::CERTIFICATE_PREFIX), it is the name of a user.
#[must_use]
pub fn name_in_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = EndEntityCert::try_from(certificate).ok()?;
    let name = parsed.valid_uri_names().next().or_else(|| parsed.valid_dns_names().next());
    name.map(str::to_owned)
}

/// Returns the common name (CN) of a certificate's subject; the last one if there are several.
#[must_use]
pub fn common_name_in_certificate(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject: Name = outline(certificate)?.subject.decode_as().ok()?;
    let name = &subject.iter().filter(|attribute| attribute.oid == COMMON_NAME).last()?.value;
    let is_text = matches!(name.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String);
    str::from_utf8(name.value()).ok().filter(|_| is_text).map(str::to_owned)
}

/// Returns the name of a certificate's issuer in the format DER, without its tag and length.
#[must_use]
pub fn issuer_of(certificate: &[u8]) -> Option<&[u8]> {
    Some(outline(certificate)?.issuer.value())
}

/// Returns the time at which a certificate expires.
pub(crate) fn expiry_of(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    let validity: Validity<Raw> = outline(certificate)?.validity.decode_as().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(validity.not_after.to_unix_duration())
}

/// Returns `true` if a certificate has no names but that of its subject, like all of version 1.
pub(crate) fn lacks_alternative_names(certificate: &[u8]) -> bool {
    Certificate::from_der(certificate).is_ok_and(|parsed| {
        matches!(parsed.tbs_certificate().get_extension::<SubjectAltName>(), Ok(None))
    })
}

/// Returns the name of a certificate's subject, in the same form as [`issuer_of`].
pub(super) fn subject_of(certificate: &[u8]) -> Option<&[u8]> {
    Some(outline(certificate)?.subject.value())
}

/// Returns `true` for a certificate that has neither a version nor extensions.
pub(super) fn is_version_1(certificate: &CertificateDer<'_>) -> bool {
    matches!(EndEntityCert::try_from(certificate), Err(webpki::Error::UnsupportedCertVersion))
        && webpki::anchor_from_trusted_cert(certificate).is_ok()
}

fn outline(certificate: &[u8]) -> Option<Outline<'_>> {
    let fields: Vec<AnyRef<'_>> = Signed::parse(certificate).ok()?.content.decode_as().ok()?;
    // An optional version, the serial number and the algorithm come first (RFC 5280, 4.1).
    let mut rest = fields.into_iter().skip_while(|field| field.tag() != Tag::Integer).skip(2);
    Some(Outline { issuer: rest.next()?, validity: rest.next()?, subject: rest.next()? })
}
