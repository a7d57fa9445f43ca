//! Fuzzes the verification of certificates and revocation lists.
//!
//! An input is the content that an issuer signs, and the target adds the signature. The fuzzer thus
//! reaches the checks behind the signature, and can show that a forged one is never accepted.

use std::sync::LazyLock;
use std::time::Duration;

use raftwright::AllowedNames;
use raftwright::internal::{
    RevocationLists, TrustedClients, TrustedServers, common_name_in_certificate,
    name_in_certificate,
};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SerialNumber, SigningKey,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Encode, Tag};

use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[leaf, intermediate, trusted, revocation_list];

/// The start of an Ed25519 key in PKCS #8, and the identifier of its signature algorithm.
const KEY_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const ALGORITHM: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// 2030-01-01, in seconds since 1970.
const NOW: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_893_456_000));

/// The keys are fixed, because the corpus contains their public parts.
struct Fixtures {
    root_key: KeyPair,
    forger_key: KeyPair,
    /// A CA named `root`.
    root: CertificateDer<'static>,
    /// A client of `root`, with `CA:TRUE` so that it needs the direct check.
    client: CertificateDer<'static>,
    /// A client of a CA named `intermediate`.
    indirect_client: CertificateDer<'static>,
}

static FIXTURES: LazyLock<Fixtures> = LazyLock::new(|| {
    let key = |seed| KeyPair::try_from([KEY_PREFIX, &[seed; 32]].concat()).expect("a key");
    let named = |name: &str, is_ca: bool| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(SerialNumber::from(7));
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params
    };
    let issue = |params: CertificateParams, issuer: &str, seed| {
        let issuer = Issuer::new(named(issuer, true), key(seed));
        params.signed_by(&key(3), &issuer).expect("a certificate").into()
    };
    Fixtures {
        root_key: key(1),
        forger_key: key(4),
        root: named("root", true).self_signed(&key(1)).expect("a certificate").into(),
        client: issue(named("client", true), "root", 1),
        indirect_client: issue(named("client", false), "intermediate", 2),
    }
});

/// Returns a certificate or a revocation list with these fields.
fn sign(fields: &[u8], key: &KeyPair) -> Vec<u8> {
    let wrap = |tag, bytes: &[u8]| AnyRef::new(tag, bytes).and_then(|it| it.to_der()).expect("DER");
    let content = wrap(Tag::Sequence, fields);
    let signature = [vec![0], key.sign(&content).expect("a signature")].concat();
    wrap(Tag::Sequence, &[&content, ALGORITHM, &wrap(Tag::BitString, &signature)].concat())
}

/// Verifies a certificate as a server's and as a client's. It is accepted if either succeeds.
fn verify(
    presented: &CertificateDer<'_>,
    chain: &[CertificateDer<'_>],
    trusted: &CertificateDer<'static>,
    revoked: RevocationLists,
) -> Verdict {
    let name = "localhost".try_into().expect("a host name");
    let servers = TrustedServers::new(vec![trusted.clone()]);
    let as_server = servers.verify_server_cert(presented, chain, &name, &[], NOW);
    let mut allowed = AllowedNames::default();
    (allowed.common_names, allowed.hosts) = (vec!["client".into()], vec!["127.0.0.1".into()]);
    let clients =
        TrustedClients::new(vec![trusted.clone()], revoked.into(), allowed).map_err(text)?;
    let as_client = clients.verify_client_cert(presented, chain, NOW);
    as_client.map(drop).or(as_server.map(drop)).map_err(text)
}

fn leaf(fields: &[u8]) -> Verdict {
    let Fixtures { root_key, forger_key, root, .. } = &*FIXTURES;
    let verify = |key| verify(&sign(fields, key).into(), &[], root, RevocationLists::default());
    assert!(verify(forger_key).is_err(), "a forged certificate was accepted");
    let certificate = sign(fields, root_key).into();
    drop((name_in_certificate(&certificate), common_name_in_certificate(&certificate)));
    verify(root_key)
}

fn intermediate(fields: &[u8]) -> Verdict {
    let Fixtures { root_key, forger_key, root, indirect_client, .. } = &*FIXTURES;
    let verify = |key| {
        verify(indirect_client, &[sign(fields, key).into()], root, RevocationLists::default())
    };
    assert!(verify(forger_key).is_err(), "a forged issuer was accepted");
    verify(root_key)
}

/// Uses the input as the only trusted certificate, for itself and for a client.
fn trusted(fields: &[u8]) -> Verdict {
    let trusted = sign(fields, &FIXTURES.root_key).into();
    drop(verify(&trusted, &[], &trusted, RevocationLists::default()));
    verify(&FIXTURES.client, &[], &trusted, RevocationLists::default())
}

fn revocation_list(fields: &[u8]) -> Verdict {
    let Fixtures { root_key, root, client, .. } = &*FIXTURES;
    let trusted = std::slice::from_ref(root);
    verify(client, &[], root, RevocationLists::parse(&sign(fields, root_key), trusted)?)
}
