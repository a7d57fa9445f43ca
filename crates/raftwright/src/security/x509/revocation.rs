//! Lists of revoked certificates (CRL).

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

use super::refusal;
use super::signed::Signed;

/// The lists that count, the newest first, because webpki looks only at the first one that fits.
#[derive(Debug, Default)]
pub(crate) struct RevocationLists(Vec<List>);

#[derive(Debug)]
struct List {
    bytes: CertificateRevocationListDer<'static>,
    parsed: CertRevocationList<'static>,
    edition: Edition,
}

/// Is greater for a newer list of the same issuer (RFC 5280, 5.2.3).
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Edition {
    digits: usize,
    number: Vec<u8>,
    date: Duration,
}

impl RevocationLists {
    /// Reads lists in the format PEM, or one in the format DER.
    pub(crate) fn parse(file: Vec<u8>) -> Result<Self, String> {
        let found = CertificateRevocationListDer::pem_slice_iter(&file);
        let found = found.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let found = if found.is_empty() { vec![file.into()] } else { found };
        let lists = found.into_iter().map(List::parse).collect::<Result<Vec<_>, _>>();
        let mut lists = lists.map_err(|why| format!("a CRL could not be parsed: {why}"))?;
        // If nothing tells two apart, the later one is newer.
        lists.sort_by(|a, b| a.edition.cmp(&b.edition));
        lists.reverse();
        // An issuer may divide its certificates among lists, which do not replace each other.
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

    /// Checks that no list of the issuer with this name has a serial number, and that `signer` has signed them.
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
            if list.parsed.find_serial(serial).map_err(refusal)?.is_some() {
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
        let edition = Edition::of(&bytes).map_err(|error| error.to_string())?;
        Ok(Self { bytes, parsed: parsed.into(), edition })
    }
}

impl Edition {
    fn of(list: &[u8]) -> der::Result<Self> {
        let list = CertificateList::<Raw>::from_der(list)?.tbs_cert_list;
        let number =
            match list.crl_extensions.iter().flatten().find(|it| it.extn_id == CrlNumber::OID) {
                Some(found) => {
                    CrlNumber::from_der(found.extn_value.as_bytes())?.0.as_bytes().to_vec()
                }
                None => Vec::new(),
            };
        Ok(Self { digits: number.len(), number, date: list.this_update.to_unix_duration() })
    }
}
