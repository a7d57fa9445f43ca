//! Certificate revocation lists (CRLs).
//!
//! A list applies to the CA whose key signed it. Names and distribution points are not compared,
//! because two tools may encode the same name differently. A certificate is revoked if any list of its
//! issuer has its serial number.

use std::collections::BTreeSet;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::{CertificateError, Error};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{self, Tag, Tagged};

use super::fields::{issuer_of, serial_of, subject_of};
use super::signed::Signed;

const PEM_BEGIN: &str = "-----BEGIN X509 CRL-----";

/// The revocations that are in effect.
#[derive(Clone, Debug, Default)]
pub struct RevocationLists {
    lists: Vec<List>,
    /// The trusted certificates that are revoked themselves. A file of trusted CAs often has an
    /// intermediate CA beside its root.
    revoked_cas: Vec<CertificateDer<'static>>,
    other_cas: Vec<CertificateDer<'static>>,
}

#[derive(Clone, Debug)]
struct List {
    signer: CertificateDer<'static>,
    serials: BTreeSet<Vec<u8>>,
}

impl RevocationLists {
    /// Parses any number of CRLs in PEM format, or a single CRL in DER format.
    ///
    /// # Errors
    /// Returns the reason why a list cannot be parsed, or is signed by none of the `trusted` CAs.
    pub fn parse(file: &[u8], trusted: &[CertificateDer<'static>]) -> Result<Self, String> {
        let text = String::from_utf8_lossy(file);
        // The PEM reader would skip a list whose first line has a prefix, such as a byte-order mark.
        let parts = text.match_indices(PEM_BEGIN).map(|(at, _)| &text.as_bytes()[at..]);
        let found = parts.map(CertificateRevocationListDer::from_pem_slice);
        let found = found.collect::<Result<Vec<_>, _>>();
        let found =
            found.map_err(|_| "a CRL could not be parsed: its PEM text is cut off or corrupt")?;
        let found = if found.is_empty() { vec![file.into()] } else { found };
        let lists = found.iter().zip(1..).map(|(list, number)| {
            List::parse(list, trusted).map_err(|why| format!("CRL number {number} {why}"))
        });

        let lists = lists.collect::<Result<_, _>>()?;
        let mut all = Self { lists, revoked_cas: Vec::new(), other_cas: trusted.to_vec() };
        while let Some(at) = all.other_cas.iter().position(|ca| all.revokes_issuer(ca)) {
            all.revoked_cas.push(all.other_cas.remove(at));
        }
        Ok(all)
    }

    /// Checks that neither the certificate `leaf`, nor one of its issuers, is revoked.
    pub(crate) fn check(
        &self,
        leaf: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        if self.revokes(leaf) || chain.iter().any(|ca| self.revokes_issuer(ca)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }

    fn revokes_issuer(&self, ca: &CertificateDer<'_>) -> bool {
        // A root's serial number is not among those that it has issued, and may equal one of them.
        subject_of(ca) != issuer_of(ca) && self.revokes(ca)
    }

    fn revokes(&self, certificate: &CertificateDer<'_>) -> bool {
        let is_issuer = |ca| Signed::parse(certificate).and_then(|it| it.verify(ca)).is_ok();
        let has_serial = |list: &&List| {
            serial_of(certificate).is_some_and(|it| list.serials.contains(significant(it)))
        };
        // A CA that was renewed with the same key stays trusted if only its old certificate is revoked.
        self.lists.iter().filter(has_serial).any(|list| is_issuer(&list.signer))
            || self.revoked_cas.iter().any(is_issuer) && !self.other_cas.iter().any(is_issuer)
    }
}

impl List {
    fn parse(bytes: &[u8], trusted: &[CertificateDer<'static>]) -> Result<Self, String> {
        let unreadable = || "could not be parsed; the file must have lists in PEM or DER format";
        let signed = Signed::parse(bytes).map_err(|_| unreadable())?;
        let serials = serials_in(signed.content).ok().flatten().ok_or_else(unreadable)?;
        let signer = trusted.iter().find(|ca| signed.verify(ca).is_ok()).ok_or(
            "has no valid signature from a trusted CA; add the CA that signed it to the file of \
             trusted CAs, or sign the list again with SHA-256, because SHA-1 and unusual RSA-PSS \
             salts are not accepted",
        )?;
        Ok(Self { signer: signer.clone(), serials })
    }
}

/// Returns the serial numbers in the content of a list (RFC 5280, section 5.1), or `None` if it is not a
/// list. Unlike the library's type for lists, this also reads version 1.
fn serials_in(content: AnyRef<'_>) -> der::Result<Option<BTreeSet<Vec<u8>>>> {
    let is_time = |field: &AnyRef<'_>| matches!(field.tag(), Tag::UtcTime | Tag::GeneralizedTime);
    let fields: Vec<AnyRef<'_>> = content.decode_as()?;
    let Some(issued) = fields.iter().position(is_time) else { return Ok(None) };
    let entries = fields[issued..].iter().find(|field| field.tag() == Tag::Sequence);
    let entries: Option<Vec<Vec<AnyRef<'_>>>> = entries.map(|it| it.decode_as()).transpose()?;
    let serial = |entry: &Vec<AnyRef<'_>>| Some(significant(entry.first()?.value()).to_vec());
    Ok(entries.iter().flatten().map(serial).collect())
}

/// Removes the leading zeros of a number, on which tools disagree.
fn significant(serial: &[u8]) -> &[u8] {
    &serial[serial.iter().take_while(|byte| **byte == 0).count()..]
}
