//! Parses and checks certificate revocation lists (CRLs).

use std::collections::BTreeSet;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::{CertRevocationListError, CertificateError, Error};
use webpki::{CertRevocationList, OwnedCertRevocationList};
use x509_cert::certificate::Raw;
use x509_cert::crl::CertificateList;
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::{self, Decode};
use x509_cert::ext::pkix::CrlNumber;

use super::rejection;
use super::signed::Signed;

/// The CRLs that are in effect. They are sorted newest first, because webpki uses only the first
/// list that matches a certificate.
#[derive(Debug, Default)]
pub struct RevocationLists(Vec<List>);

#[derive(Debug)]
struct List {
    bytes: CertificateRevocationListDer<'static>,
    parsed: CertRevocationList<'static>,
    recency: Recency,
}

/// A sort key that is greater for a newer CRL of the same issuer. It compares the CRL number (RFC
/// 5280, section 5.2.3), and then the issue date.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Recency {
    /// Length of `number` in bytes. Comparing the length first gives numeric order.
    digits: usize,
    number: Vec<u8>,
    date: Duration,
}

impl RevocationLists {
    /// Parses any number of CRLs in PEM format, or a single CRL in DER format.
    ///
    /// # Errors
    /// Returns the reason why a list cannot be parsed.
    pub fn parse(file: Vec<u8>) -> Result<Self, String> {
        let found = CertificateRevocationListDer::pem_slice_iter(&file);
        let found = found.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let found = if found.is_empty() { vec![file.into()] } else { found };
        let lists = found.into_iter().map(List::parse).collect::<Result<Vec<_>, _>>();
        let mut lists = lists.map_err(|why| format!("a CRL could not be parsed: {why}"))?;
        // The sort is stable, so if two lists are tied, the later one in the file counts as newer.
        lists.sort_by(|a, b| a.recency.cmp(&b.recency));
        lists.reverse();
        // Keep only the newest list for each issuer and distribution point. An issuer may partition
        // its certificates across distribution points, and those lists do not replace each other.
        let mut scopes = BTreeSet::new();
        lists.retain(|List { parsed, .. }| {
            let part = parsed.issuing_distribution_point().map(<[u8]>::to_vec);
            scopes.insert((parsed.issuer().to_vec(), part))
        });
        Ok(Self(lists))
    }

    pub(super) fn encoded(&self) -> impl Iterator<Item = CertificateRevocationListDer<'static>> {
        self.0.iter().map(|list| list.bytes.clone())
    }

    pub(super) fn parsed(&self) -> Vec<&CertRevocationList<'static>> {
        self.0.iter().map(|list| &list.parsed).collect()
    }

    /// Checks that no CRL from `issuer` revokes the certificate with the serial number `serial`. If
    /// `signer` is given, this also verifies that it signed those CRLs.
    pub(super) fn check(
        &self,
        issuer: &[u8],
        serial: &[u8],
        signer: Option<&CertificateDer<'_>>,
    ) -> Result<(), Error> {
        for list in self.0.iter().filter(|list| list.parsed.issuer() == issuer) {
            if let Some(signer) = signer {
                let verdict = Signed::parse(&list.bytes)?.verify(signer);
                verdict.map_err(|_| CertRevocationListError::BadSignature)?;
            }
            if list.parsed.find_serial(serial).map_err(rejection)?.is_some() {
                return Err(CertificateError::Revoked.into());
            }
        }
        Ok(())
    }
}

impl List {
    fn parse(bytes: CertificateRevocationListDer<'static>) -> Result<Self, String> {
        let parsed =
            OwnedCertRevocationList::from_der(&bytes).map_err(|error| error.to_string())?;
        let recency = Recency::of(&bytes).map_err(|error| error.to_string())?;
        Ok(Self { bytes, parsed: parsed.into(), recency })
    }
}

impl Recency {
    fn of(list: &[u8]) -> der::Result<Self> {
        let list = CertificateList::<Raw>::from_der(list)?.tbs_cert_list;
        let mut extensions = list.crl_extensions.iter().flatten();
        let number = match extensions.find(|extension| extension.extn_id == CrlNumber::OID) {
            Some(found) => CrlNumber::from_der(found.extn_value.as_bytes())?.0.as_bytes().to_vec(),
            None => Vec::new(),
        };
        Ok(Self { digits: number.len(), number, date: list.this_update.to_unix_duration() })
    }
}
