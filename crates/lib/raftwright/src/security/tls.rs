//! TLS 1.3 with raw public keys (RFC 7250), and non-blocking TLS I/O on a tokio socket.
//!
//! With raw public keys, each end proves that it holds the private key for the public key that it
//! presents. There are no certificates, so nothing expires, and neither clocks nor host names
//! matter.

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
use raftwright_protocol::credential::{gets_key_later, has_key, incarnation_of_key};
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
use crate::net::transport::{advance, read_socket};
use crate::security::certificates::ServerCertificates;
use crate::security::secret::KeyHash;

/// The ALPN protocol name for connections with raw public keys.
pub(crate) const KEY_PROTOCOL: &[u8] = b"raft";

/// Maximum bytes of plaintext that are encrypted in one batch. A batch is written to the socket
/// completely before the next one is encrypted.
const ENCRYPTED_BYTES_MAX: usize = 64 * 1024;

/// Maximum number of slices that are encrypted in one batch.
const SLICES_MAX: usize = 64;

/// A key pair, with the client and server TLS configurations that use it.
#[derive(Clone, derive_more::Debug)]
#[debug("TlsKey {{ .. }}")]
pub(crate) struct TlsKey {
    /// Hash of the public key.
    pub(crate) hash: KeyHash,
    pair: Arc<CertifiedKey>,
    client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
}

/// The TLS state of a connection. The socket is passed to each call.
#[derive(derive_more::Debug)]
pub(crate) struct TlsStream {
    #[debug(skip)]
    connection: Connection,
    /// Bytes of plaintext in the batch that has been encrypted but not completely written to the
    /// socket.
    unsent: usize,
    /// A reusable buffer for ciphertext that is read from the socket.
    #[debug(skip)]
    received: BytesMut,
}

/// Adapts a tokio socket to the `Read` and `Write` traits that rustls needs. Calls fail with
/// `WouldBlock` instead of blocking.
struct Socket<'a>(&'a TcpStream);

/// A verifier that accepts any public key, as long as the remote end holds the matching private
/// key. The caller decides later what the owner of that key may do.
#[derive(Debug)]
struct AnyKey(WebPkiSupportedAlgorithms);

/// Generates an ECDSA P-256 private key in PKCS#8 format.
fn create_private_key() -> io::Result<Vec<u8>> {
    let generated_key =
        EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, &SystemRandom::new());
    let key =
        generated_key.map_err(|_| io::Error::other("the OS random number generator failed"))?;
    Ok(key.as_ref().to_vec())
}

/// Returns the crypto provider for all connections. It restricts the key exchange groups, because
/// some of the defaults are many times slower.
pub(crate) fn provider() -> CryptoProvider {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519];
    CryptoProvider { kx_groups, ..default_provider() }
}

impl TlsKey {
    /// Generates a temporary key that is not stored anywhere.
    pub(crate) fn create() -> io::Result<Self> {
        Self::load(create_private_key()?).map_err(invalid_data_error)
    }

    /// Generates the key and the identity for a new data directory. The directory's unique ID (its
    /// incarnation) is derived from the hash of the public key.
    pub(crate) fn with_identity(state_machine: &'static str) -> io::Result<(Self, NewIdentity)> {
        let private_key = create_private_key()?;
        let key = Self::load(private_key.clone()).map_err(invalid_data_error)?;
        let incarnation = incarnation_of_key(&key.hash);
        let private_key = Some(private_key);
        Ok((key, NewIdentity { incarnation, private_key, state_machine: Some(state_machine) }))
    }

    /// Reads the key of a data directory. A restored directory gets one now, if it has none. Returns
    /// `None` if the directory was created without the `tls` feature.
    pub(crate) fn of_directory(dir: &DataDir) -> io::Result<Option<Self>> {
        let incarnation = dir.identity().incarnation();
        if gets_key_later(incarnation) {
            let private_key = dir.private_key_or(create_private_key()?)?;
            return Self::load(private_key).map(Some).map_err(invalid_data_error);
        }
        if !has_key(incarnation) {
            return Ok(None);
        }
        let missing = || {
            io::Error::other("the key is missing; other members need it to identify this server")
        };
        let private_key = dir.private_key()?.ok_or_else(missing)?;
        match Self::load(private_key) {
            Ok(key) if incarnation_of_key(&key.hash) == incarnation => Ok(Some(key)),
            _ => Err(io::Error::other("the key does not belong to this data directory")),
        }
    }

    /// Builds the TLS configurations for a private key from [`create_private_key`].
    fn load(private_key: Vec<u8>) -> Result<Self, rustls::Error> {
        let provider = Arc::new(provider());
        let private_key = PrivatePkcs8KeyDer::from(private_key).into();
        let key = provider.key_provider.load_private_key(private_key)?;
        let public_key = key.public_key().map(|key| key.as_ref().to_vec());
        let public_key = public_key.ok_or(rustls::Error::General("unsupported key type".into()))?;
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

        // Disable session resumption, so that every connection proves both keys.
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        client.enable_sni = false;
        server.alpn_protocols = vec![KEY_PROTOCOL.to_vec()];
        client.alpn_protocols = vec![KEY_PROTOCOL.to_vec()];
        Ok(Self { hash, pair: key, client: Arc::new(client), server: Arc::new(server) })
    }

    /// Returns the number by which other members know this key.
    pub(crate) fn incarnation(&self) -> u128 {
        incarnation_of_key(&self.hash)
    }

    /// Signs a message. Returns the public key and the signature.
    pub(crate) fn sign(&self, message: &[u8]) -> io::Result<(&[u8], Vec<u8>)> {
        let signer = self.pair.key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
        let signature = signer.ok_or(io::ErrorKind::Unsupported)?.sign(message);
        let public_key = self.pair.end_entity_cert().map_err(invalid_data_error)?;
        Ok((public_key.as_ref(), signature.map_err(invalid_data_error)?))
    }

    /// Runs the TLS handshake on an outbound connection.
    pub(crate) async fn dial(&self, stream: &TcpStream) -> io::Result<TlsStream> {
        let tls = connect(stream, "raft", Arc::clone(&self.client)).await;
        tls.map_err(explain_http_answer)
    }
}

/// Verifies a signature from [`TlsKey::sign`]. Returns the hash of the public key if the signature
/// is valid.
pub(crate) fn verify(public_key: &[u8], message: &[u8], signature: &[u8]) -> Option<KeyHash> {
    UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, public_key).verify(message, signature).ok()?;
    Some(hash_of_key(public_key))
}

/// Returns `true` if this end has rejected the other end's certificate.
pub(crate) fn is_untrusted(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(_)))
}

/// Replaces the handshake errors that indicate an HTTP or HTTPS server with a clearer error.
fn explain_http_answer(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(
            rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)
            | rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType),
        ) => http_address_error(),
        _ => error,
    }
}

/// Waits for the `ClientHello` on an inbound connection.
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

/// Runs the TLS handshake on an outbound connection to `host`.
pub(crate) async fn connect(
    stream: &TcpStream,
    host: &str,
    config: Arc<ClientConfig>,
) -> io::Result<TlsStream> {
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connection = ClientConnection::new(config, name).map_err(invalid_data_error)?;
    complete_handshake(connection.into(), stream).await
}

/// Completes the TLS handshake on an inbound connection, after its `ClientHello` has been received.
pub(crate) async fn answer_hello(
    stream: &TcpStream,
    hello: Accepted,
    config: Arc<ServerConfig>,
) -> io::Result<TlsStream> {
    let connection = hello.into_connection(config);
    let connection = connection.map_err(|(error, alert)| send_alert(stream, error, alert))?;
    complete_handshake(connection.into(), stream).await
}

/// Sends a TLS alert that tells the remote end why the handshake failed, and returns `error` as an
/// I/O error.
fn send_alert(stream: &TcpStream, error: rustls::Error, mut alert: AcceptedAlert) -> io::Error {
    // The remote end may have disconnected already.
    let _sent = alert.write(&mut Socket(stream));
    invalid_data_error(error)
}

/// Exchanges TLS messages until the handshake is complete.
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
            // Try to send the alert that tells the remote end what went wrong.
            let _sent = connection.write_tls(&mut Socket(stream));
            return Err(invalid_data_error(error));
        }
    }
}

impl TlsStream {
    /// Returns the remote end's certificate or raw public key.
    pub(crate) fn peer_certificate(&self) -> io::Result<&CertificateDer<'static>> {
        let presented = self.connection.peer_certificates().and_then(<[_]>::first);
        presented.ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Returns `true` if the remote end has presented a certificate that `certificates` revoke.
    pub(crate) fn is_revoked_by(&self, certificates: &ServerCertificates) -> bool {
        certificates.is_revoked(self.connection.peer_certificates().unwrap_or_default())
    }

    /// Returns the hash of the remote end's raw public key.
    pub(crate) fn peer_key(&self) -> io::Result<KeyHash> {
        Ok(hash_of_key(self.peer_certificate()?))
    }

    /// Returns `true` if `protocol` was negotiated with ALPN.
    pub(crate) fn speaks(&self, protocol: &[u8]) -> bool {
        self.connection.alpn_protocol() == Some(protocol)
    }

    /// Exports keying material that only the two ends of this connection know (RFC 8446, section
    /// 7.5).
    pub(crate) fn unique_value(&self, label: &[u8]) -> io::Result<[u8; 32]> {
        self.connection.export_keying_material([0; 32], label, None).map_err(invalid_data_error)
    }

    /// Reads up to about `room` bytes from the socket, and appends the plaintext to `buffer`.
    /// Returns the number of bytes appended, which is zero if no TLS record is complete yet.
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
        if ignore_would_block(read_socket(stream, &mut self.received))? == Some(0) {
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

    /// Appends any plaintext that has already been decrypted to `buffer`.
    pub(crate) fn take_decrypted(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let mut reader = self.connection.reader();
        loop {
            match reader.fill_buf() {
                // The remote end has closed the TLS session.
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

    /// Removes a batch of bytes from `slices`, encrypts it, and writes it to the socket. Returns
    /// the size of the batch in plaintext bytes once all of it has been written.
    ///
    /// `WouldBlock` means that the batch is still pending. Call this again when the socket is
    /// writable.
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

/// Maps a `WouldBlock` error to `Ok(None)`.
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

/// Converts a TLS error to an I/O error. The kind is `PermissionDenied` if either end rejected the
/// other's certificate or ALPN protocol, and `InvalidData` otherwise.
pub(crate) fn invalid_data_error(error: rustls::Error) -> io::Error {
    use AlertDescription as Alert;
    let kind = match error {
        rustls::Error::InvalidCertificate(_)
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

/// Returns the error for a TLS 1.2 signature. It cannot occur, because only TLS 1.3 is negotiated.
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
