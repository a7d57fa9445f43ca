//! A non-blocking TCP socket, with optional TLS.

use std::io::{self, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

use crate::{Options, Result};

const READ_BYTES: usize = 256 << 10;
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Socket {
    tcp: TcpStream,
    tls: Option<ClientConnection>,
    buffer: Vec<u8>,
    unwritten: Vec<u8>,
    is_readable: bool,
}

impl Socket {
    pub fn connect(options: &Options) -> Result<Self> {
        let server = &options.server;
        let tcp = TcpStream::connect(server).map_err(|error| format!("{server}: {error}"))?;
        tcp.set_nodelay(true)?;
        tcp.set_nonblocking(true)?;
        let tls = options.cacert.as_ref().map(|issuers| tls(issuers, options)).transpose()?;
        let buffer = vec![0; READ_BYTES];
        Ok(Self { tcp, tls, buffer, unwritten: Vec::new(), is_readable: false })
    }

    /// Moves all of `bytes` to the send buffer, and writes as much as one system call accepts.
    pub fn write(&mut self, bytes: &mut Vec<u8>) -> Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(bytes)?;
            bytes.clear();
            while tls.wants_write() {
                tls.write_tls(&mut self.unwritten)?;
            }
        }
        self.unwritten.append(bytes);
        if !self.unwritten.is_empty() {
            let written = unless_blocked(self.tcp.write(&self.unwritten))?;
            self.unwritten.drain(..written.unwrap_or(0));
        }
        Ok(())
    }

    /// Appends received data to `input` if [`wait`] found the socket readable. Makes at most one
    /// system call.
    pub fn read(&mut self, input: &mut Vec<u8>) -> Result<()> {
        if !std::mem::take(&mut self.is_readable) {
            return Ok(());
        }
        let mut bytes = match unless_blocked(self.tcp.read(&mut self.buffer))? {
            Some(0) => return Err("the server closed the connection".into()),
            length => &self.buffer[..length.unwrap_or(0)],
        };
        let Some(tls) = &mut self.tls else {
            input.extend_from_slice(bytes);
            return Ok(());
        };
        while !bytes.is_empty() {
            if tls.read_tls(&mut bytes)? == 0 {
                return Err("the server ended TLS".into());
            }
            let before = input.len();
            input.resize(before + tls.process_new_packets()?.plaintext_bytes_to_read(), 0);
            tls.reader().read_exact(&mut input[before..])?;
        }
        Ok(())
    }
}

/// Waits until one of the sockets is ready, or until the deadline `until`. Without a deadline,
/// fails after [`STALL_TIMEOUT`].
pub fn wait(sockets: &mut [&mut Socket], until: Option<Instant>) -> Result<()> {
    let interest = |socket: &&mut Socket| libc::pollfd {
        fd: socket.tcp.as_raw_fd(),
        events: libc::POLLIN | if socket.unwritten.is_empty() { 0 } else { libc::POLLOUT },
        revents: 0,
    };
    let mut polled: Vec<_> = sockets.iter().map(interest).collect();
    let left = until.map_or(STALL_TIMEOUT, |until| until.saturating_duration_since(Instant::now()));
    let left = libc::timespec { tv_sec: left.as_secs() as _, tv_nsec: left.subsec_nanos().into() };
    let count = polled.len() as libc::nfds_t;
    // SAFETY: `polled` has `count` elements, `polled` and `left` outlive the call, and the signal
    // mask may be null.
    match unsafe { libc::ppoll(polled.as_mut_ptr(), count, &raw const left, std::ptr::null()) } {
        0 if until.is_none() => {
            return Err(format!("the server sent nothing for {STALL_TIMEOUT:?}").into());
        }
        ..0 => return Err(io::Error::last_os_error().into()),
        _ => {}
    }
    for (socket, polled) in sockets.iter_mut().zip(polled) {
        socket.is_readable = polled.revents & !libc::POLLOUT != 0;
    }
    Ok(())
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(None),
        result => result.map(Some),
    }
}

fn tls(issuers: &str, options: &Options) -> Result<ClientConnection> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(issuers)?);
    #[allow(deprecated, reason = "ring builds much faster than the provider that replaces it")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let mut config = match (&options.cert, &options.key) {
        (Some(cert), Some(key)) => {
            let key = PrivateKeyDer::from_pem_file(key).map_err(|e| format!("{key}: {e}"))?;
            builder.with_client_auth_cert(certificates(cert)?, key)?
        }
        (None, None) => builder.with_no_client_auth(),
        _ => return Err("--cert and --key belong together: specify both".into()),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    let host = options.server.rsplit_once(':').map_or("", |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
    let mut tls = ClientConnection::new(Arc::new(config), name)?;
    tls.set_buffer_limit(None);
    Ok(tls)
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>> {
    let found = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    Ok(found.map_err(|error| format!("{file}: {error}"))?)
}
