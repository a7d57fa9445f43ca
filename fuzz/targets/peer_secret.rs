//! Fuzzes the exchange of proofs that follows the TLS handshake on the peer port. The byte layout is
//! in `docs/reference/wire-format.md`.
//!
//! The server is waiting for an import, so that no input can reach a cluster's state. It trusts no
//! local user. A client that does not know the secret may receive only a denial.

use std::io::{ErrorKind, Read, Write, empty};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac;
use raftwright::internal::Rendezvous;
use raftwright::{LocalUsers, Secret};
use rcgen::KeyPair;
use rustls::client::AlwaysResolvesClientRawPublicKeys;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ClientConnection, DigitallySignedStruct, SignatureScheme, StreamOwned};

use crate::http::free_address;
use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[without_secret, with_secret];

const SECRET: &str = "a secret that the fuzzer cannot use";
const TIMEOUT: Duration = Duration::from_secs(30);

/// The size of the message that each end sends first, and the offsets of two of its fields.
const OPENING_BYTES: usize = 72;
const IS_DENIED: usize = 1;
const PROOF: usize = 40;

struct Fixtures {
    _server: Rendezvous,
    port: u16,
    client: Arc<ClientConfig>,
    /// The proof that the client knows the secret.
    proof: hmac::Tag,
}

static FIXTURES: LazyLock<Fixtures> = LazyLock::new(|| {
    let address = free_address();
    let port = address.port();
    let server = raftwright::node("unused")
        .listen(address)
        .secret(Secret::parse(SECRET).expect("a valid secret"))
        .local_users(LocalUsers::parse("none").expect("a valid setting"))
        .rendezvous(|_| Ok(Box::new(empty())), String::new);

    let provider = default_provider();
    let key = PrivatePkcs8KeyDer::from(KeyPair::generate().expect("a key").serialize_der());
    let key = provider.key_provider.load_private_key(key.into()).expect("a key");
    let public = key.public_key().expect("a public key").to_vec();
    let hash = digest(&SHA256, &public);
    let message = [b"raft shared secret, version 1\0", hash.as_ref()].concat();
    let key = Arc::new(CertifiedKey::new(vec![public.into()], key));
    let mut client = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(key)));
    client.alpn_protocols = vec![b"raft".to_vec()];
    Fixtures {
        _server: server.expect("the server listens").expect("the address resolves"),
        port,
        client: client.into(),
        proof: hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), &message),
    }
});

/// Sends `request` on a new connection, and returns all bytes of the response.
fn exchange(request: &[u8]) -> Result<Vec<u8>, String> {
    let socket = TcpStream::connect(("127.0.0.1", FIXTURES.port)).expect("the server listens");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    socket.set_nodelay(true).expect("a socket");
    let name = "raft".try_into().expect("a host name");
    let tls = ClientConnection::new(Arc::clone(&FIXTURES.client), name).expect("a client");
    let mut stream = StreamOwned::new(tls, socket);
    stream.write_all(request).and_then(|()| stream.flush()).map_err(text)?;

    let mut response = vec![0; OPENING_BYTES];
    let has_opening = request.len() >= OPENING_BYTES && stream.read_exact(&mut response).is_ok();
    if !has_opening {
        response.clear();
    }
    // The server may have closed the connection already.
    let _closed = stream.sock.shutdown(Shutdown::Write);
    if let Err(error) = stream.read_to_end(&mut response) {
        assert_ne!(error.kind(), ErrorKind::WouldBlock, "the connection stays open");
    }
    if response.is_empty() { Err("no response".into()) } else { Ok(response) }
}

/// Sends the input as it is. It counts as accepted if the server can decode it.
fn without_secret(input: &[u8]) -> Verdict {
    let response = exchange(input)?;
    assert_eq!(response.len(), OPENING_BYTES, "the server sends more than a denial");
    assert_eq!(response[IS_DENIED], 1, "the server grants access");
    assert_eq!(response[PROOF..], [0; OPENING_BYTES - PROOF], "the server reveals its proof");
    Ok(())
}

/// Inserts a valid proof into the input, to reach the code behind the check.
fn with_secret(input: &[u8]) -> Verdict {
    let (fields, rest) = input.split_at_checked(PROOF).ok_or("too short")?;
    let response = exchange(&[fields, FIXTURES.proof.as_ref(), rest].concat())?;
    let secret = SECRET.as_bytes();
    assert!(!response.windows(secret.len()).any(|it| it == secret), "the secret needs a token");
    if response[IS_DENIED] == 0 { Ok(()) } else { Err("denied".into()) }
}

/// The client does not care who the server is.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
