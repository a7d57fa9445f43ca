//! TLS 1.3 with bare public keys (RFC 7250). Both ends prove that they have the private key of the
//! public key that they show. There are no certificates, so nothing expires, and neither clocks nor
//! host names matter.

use std::collections::VecDeque;
use std::io::{self, BufRead, IoSlice, Read, Write};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, UnparsedPublicKey,
};
use bytes::{Bytes, BytesMut};
use raftwright_log::{DataDir, NewIdentity};
use raftwright_protocol::credential::{has_key, incarnation_of_key};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{Accepted, AcceptedAlert, Acceptor, AlwaysResolvesServerRawPublicKeys};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    AlertDescription, ClientConfig, ClientConnection, Connection, DigitallySignedStruct,
    DistinguishedName, ServerConfig, SignatureScheme,
};
use tokio::net::TcpStream;

use crate::net::handshake_socket::http_address_error;
use crate::net::transport::advance;
use crate::security::secret::KeyHash;

/// Name of the protocol inside TLS.
pub(crate) const KEY_PROTOCOL: &[u8] = b"raft";

/// Plain bytes that are encrypted at once, at most. The socket takes all of them before the next.
const ENCRYPTED_BYTES_MAX: usize = 64 * 1024;

/// Slices that are encrypted at once, at most.
const SLICES_MAX: usize = 64;

/// A private key, with the TLS settings that use it.
#[derive(Clone, derive_more::Debug)]
#[debug("TlsKey {{ .. }}")]
pub(crate) struct TlsKey {
    /// Hash of the public key.
    pub(crate) hash: KeyHash,
    pair: Arc<CertifiedKey>,
    client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
}

/// The TLS part of a connection.
#[derive(derive_more::Debug)]
pub(crate) struct TlsStream {
    #[debug(skip)]
    connection: Connection,
    /// Plain bytes that are encrypted already, and that the socket has not taken completely.
    unsent: usize,
    /// Encrypted bytes from the socket.
    #[debug(skip)]
    received: BytesMut,
}

/// A socket that does not block.
struct Socket<'a>(&'a TcpStream);

/// Accepts every key, and checks that the other end has the private part. The hash of the key
/// decides later what the other end may do.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

/// Creates a private key in the format PKCS#8.
fn create_private_key() -> io::Result<Vec<u8>> {
    let generated_key =
        EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
    let key =
        generated_key.map_err(|_| io::Error::other("the system provides no random numbers"))?;
    Ok(key.as_ref().to_vec())
}

/// Returns the cryptography that all connections use. Its defaults contain key exchanges that take
/// many times as long.
pub(crate) fn provider() -> CryptoProvider {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519];
    CryptoProvider { kx_groups, ..default_provider() }
}

impl TlsKey {
    /// Creates a new key, which is not stored.
    pub(crate) fn create() -> io::Result<Self> {
        Self::load(create_private_key()?).map_err(invalid_data_error)
    }

    /// Creates the identity of a new data directory, and its key.
    pub(crate) fn with_identity(state_machine: &'static str) -> io::Result<(Self, NewIdentity)> {
        let private_key = create_private_key()?;
        let key = Self::load(private_key.clone()).map_err(invalid_data_error)?;
        let incarnation = incarnation_of_key(&key.hash);
        let private_key = Some(private_key);
        Ok((key, NewIdentity { incarnation, private_key, state_machine: Some(state_machine) }))
    }

    /// Reads the key of a data directory. Returns `None` if its incarnation has none.
    pub(crate) fn of_directory(dir: &DataDir) -> io::Result<Option<Self>> {
        let incarnation = dir.identity().incarnation();
        if !has_key(incarnation) {
            return Ok(None);
        }
        let missing = || io::Error::other("missing, and the other members know this server by it");
        let private_key = dir.private_key()?.ok_or_else(missing)?;
        match Self::load(private_key) {
            Ok(key) if incarnation_of_key(&key.hash) == incarnation => Ok(Some(key)),
            _ => Err(io::Error::other("not the key of this data directory")),
        }
    }

    /// Uses a private key that [`create_private_key`] created.
    fn load(private_key: Vec<u8>) -> Result<Self, rustls::Error> {
        let provider = Arc::new(provider());
        let private_key = PrivatePkcs8KeyDer::from(private_key).into();
        let key = provider.key_provider.load_private_key(private_key)?;
        let public_key = key.public_key().map(|key| key.as_ref().to_vec());
        let public_key =
            public_key.ok_or(rustls::Error::General("a key of another kind".into()))?;
        let hash = hash_of_key(&public_key);
        let key = Arc::new(CertifiedKey::new(vec![CertificateDer::from(public_key)], key));

        let verifier = Arc::new(AnyKey(provider.signature_verification_algorithms));
        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(Arc::clone(&verifier) as _)
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(Arc::clone(&key))));
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(
                Arc::clone(&key),
            )));

        // Each connection proves the keys anew.
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        server.alpn_protocols = vec![KEY_PROTOCOL.to_vec()];
        client.alpn_protocols = vec![KEY_PROTOCOL.to_vec()];
        Ok(Self { hash, pair: key, client: Arc::new(client), server: Arc::new(server) })
    }

    /// Returns the public key, and the signature of a message.
    pub(crate) fn sign(&self, message: &[u8]) -> io::Result<(&[u8], Vec<u8>)> {
        let signer = self.pair.key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
        let signature = signer.ok_or(io::ErrorKind::Unsupported)?.sign(message);
        let public_key = self.pair.end_entity_cert().map_err(invalid_data_error)?;
        Ok((public_key.as_ref(), signature.map_err(invalid_data_error)?))
    }

    /// Does the TLS handshake on a connection that this process opened.
    pub(crate) async fn dial(&self, stream: &TcpStream) -> io::Result<TlsStream> {
        let tls = connect(stream, "raft", Arc::clone(&self.client)).await;
        tls.map_err(explain_http_answer)
    }
}

/// Returns the hash of a public key, if its owner has signed this message with [`TlsKey::sign`].
pub(crate) fn verify(public_key: &[u8], message: &[u8], signature: &[u8]) -> Option<KeyHash> {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key).verify(message, signature).ok()?;
    Some(hash_of_key(public_key))
}

/// Replaces the errors of a handshake that an HTTP server causes, with a certificate or without one.
fn explain_http_answer(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(
            rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)
            | rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType),
        ) => http_address_error(),
        _ => error,
    }
}

/// Waits for the first message of a TLS handshake.
pub(crate) async fn receive_hello(stream: &TcpStream) -> io::Result<Accepted> {
    let mut acceptor = Acceptor::default();
    loop {
        stream.readable().await?;
        if ignore_would_block(acceptor.read_tls(&mut Socket(stream)))? == Some(0) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match acceptor.accept() {
            Ok(Some(hello)) => return Ok(hello),
            Ok(None) => {}
            Err((error, alert)) => return Err(send_alert(stream, error, alert)),
        }
    }
}

/// Does the TLS handshake on a connection that this process opened to `host`.
pub(crate) async fn connect(
    stream: &TcpStream,
    host: &str,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connection = ClientConnection::new(config, name).map_err(invalid_data_error)?;
    complete_handshake(connection.into(), stream).await
}

/// Does the rest of a TLS handshake, after its first message.
pub(crate) async fn answer_hello(
    stream: &TcpStream,
    hello: Accepted,
    config: Arc<ServerConfig>,
) -> io::Result<TlsStream> {
    let connection = hello.into_connection(config);
    let connection = connection.map_err(|(error, alert)| send_alert(stream, error, alert))?;
    complete_handshake(connection.into(), stream).await
}

/// Tells the other end why the handshake failed. Returns the reason.
fn send_alert(stream: &TcpStream, error: rustls::Error, mut alert: AcceptedAlert) -> io::Error {
    // The other end may have gone.
    let _sent = alert.write(&mut Socket(stream));
    invalid_data_error(error)
}

/// Exchanges the messages of a TLS handshake until it is complete.
async fn complete_handshake(
    mut connection: Connection,
    stream: &TcpStream,
) -> io::Result<TlsStream> {
    connection.set_buffer_limit(None);
    loop {
        while connection.wants_write() {
            stream.writable().await?;
            ignore_would_block(connection.write_tls(&mut Socket(stream)))?;
        }
        if !connection.is_handshaking() {
            return Ok(TlsStream { connection, unsent: 0, received: BytesMut::new() });
        }
        stream.readable().await?;
        if ignore_would_block(connection.read_tls(&mut Socket(stream)))? == Some(0) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if let Err(error) = connection.process_new_packets() {
            // The alert tells the other end why.
            let _sent = connection.write_tls(&mut Socket(stream));
            return Err(invalid_data_error(error));
        }
    }
}

impl TlsStream {
    /// Returns the certificate of the other end, or its bare public key.
    pub(crate) fn peer_certificate(&self) -> io::Result<&CertificateDer<'static>> {
        let shown = self.connection.peer_certificates().and_then(<[_]>::first);
        shown.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Returns the hash of the other end's bare public key.
    pub(crate) fn peer_key(&self) -> io::Result<KeyHash> {
        Ok(hash_of_key(self.peer_certificate()?))
    }

    /// Returns `true` if both ends have agreed on this protocol.
    pub(crate) fn speaks(&self, protocol: &[u8]) -> bool {
        self.connection.alpn_protocol() == Some(protocol)
    }

    /// Returns a value that only the two ends of this connection know (RFC 8446, 7.5).
    pub(crate) fn unique_value(&self, label: &[u8]) -> io::Result<[u8; 32]> {
        self.connection.export_keying_material([0; 32], label, None).map_err(invalid_data_error)
    }

    /// Reads once from the socket, at most about `room` bytes, and adds the decrypted bytes to
    /// `buffer`. Returns their number; zero if no record is complete.
    pub(crate) fn read(
        &mut self,
        stream: &TcpStream,
        buffer: &mut BytesMut,
        room: usize,
    ) -> io::Result<usize> {
        if self.received.capacity() > 4 * room {
            self.received = BytesMut::new();
        }
        self.received.reserve(room);
        if ignore_would_block(stream.try_read_buf(&mut self.received))? == Some(0) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let before = buffer.len();
        let received = std::mem::take(&mut self.received);
        let mut rest = &received[..];
        while !rest.is_empty() {
            self.connection.read_tls(&mut rest)?;
            self.connection.process_new_packets().map_err(invalid_data_error)?;
            self.take_decrypted(buffer)?;
        }
        self.received = received;
        self.received.clear();
        Ok(buffer.len() - before)
    }

    /// Adds the bytes that are decrypted already to `buffer`.
    pub(crate) fn take_decrypted(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let mut reader = self.connection.reader();
        loop {
            match reader.fill_buf() {
                // The other end said that it closes the connection.
                Ok([]) => return Err(io::ErrorKind::ConnectionAborted.into()),
                Ok(chunk) => {
                    let taken = chunk.len();
                    buffer.extend_from_slice(chunk);
                    reader.consume(taken);
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    /// Encrypts some of the bytes in `slices`, and writes them to the socket. Returns their number
    /// once the socket has taken all of them. An error of the kind `WouldBlock` means that the same
    /// bytes need another call.
    pub(crate) fn write(
        &mut self,
        stream: &TcpStream,
        slices: &mut VecDeque<Bytes>,
    ) -> io::Result<usize> {
        if self.unsent == 0 {
            let mut parts = Vec::with_capacity(SLICES_MAX.min(slices.len()));
            let mut room = ENCRYPTED_BYTES_MAX;
            for slice in slices.iter().take(SLICES_MAX) {
                let part = &slice[..slice.len().min(room)];
                room -= part.len();
                parts.push(IoSlice::new(part));
            }
            let taken = self.connection.writer().write_vectored(&parts)?;
            advance(slices, taken);
            self.unsent = taken;
        }
        while self.connection.wants_write() {
            self.connection.write_tls(&mut Socket(stream))?;
        }
        Ok(std::mem::take(&mut self.unsent))
    }
}

/// Converts the error of a socket that has or takes no bytes at present to `None`.
fn ignore_would_block(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

fn hash_of_key(public_key: &[u8]) -> KeyHash {
    let mut hash = KeyHash::default();
    hash.copy_from_slice(digest(&SHA256, public_key).as_ref());
    hash
}

/// Converts an error of a connection. Its kind is `PermissionDenied` if one end does not accept the
/// certificate of the other.
pub(crate) fn invalid_data_error(error: rustls::Error) -> io::Error {
    use AlertDescription as Alert;
    let kind = match error {
        rustls::Error::InvalidCertificate(_)
        | rustls::Error::InvalidCertRevocationList(_)
        | rustls::Error::NoCertificatesPresented
        | rustls::Error::AlertReceived(
            Alert::BadCertificate
            | Alert::CertificateExpired
            | Alert::CertificateRequired
            | Alert::CertificateRevoked
            | Alert::CertificateUnknown
            | Alert::NoApplicationProtocol
            | Alert::UnknownCA,
        ) => io::ErrorKind::PermissionDenied,
        _ => io::ErrorKind::InvalidData,
    };
    io::Error::new(kind, error)
}

impl Read for Socket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl Write for Socket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The error for a signature of an older TLS version, which is never negotiated.
fn old_version_error() -> rustls::Error {
    rustls::Error::General("only TLS 1.3 is supported".into())
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(old_version_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _key: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _key: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(old_version_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        key: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature_with_raw_key(message, &key.as_ref().into(), signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
