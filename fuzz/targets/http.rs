//! Fuzzes the client port of a running server, as a client without credentials: HTTP/1.1, HTTP/2, the
//! WebSocket handshake, the console's routes, and the checks of headers.
//!
//! No thread of the server may panic, and the server must close the connection after the client has.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use std::{fs, thread};

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use raftwright::Address;
use raftwright_server::http::{HttpAddress, ListenUrl, check_host, cross_site_rejection};
use raftwright_server::{Config, Service};
use tempfile::TempDir;

use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[http1, http2, headers];

/// How long the server gets to work on an input before the client closes its side.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(1);
const TIMEOUT: Duration = Duration::from_secs(30);

struct Server {
    socket: PathBuf,
    service: Service,
    _dir: TempDir,
}

static SERVER: Mutex<Option<Server>> = Mutex::new(None);

/// Stops the server. The next input starts a new one.
pub fn stop_server() {
    if let Some(server) = SERVER.lock().expect("no input has failed").take() {
        server.service.stop().expect("no input has stopped the server");
    }
}

/// Starts a server with authentication, so that no input can change its state.
fn start_server() -> Server {
    let dir = tempfile::tempdir().expect("a directory");
    let (socket, password) = (dir.path().join("socket"), dir.path().join("password"));
    fs::write(&password, "a password that the fuzzer cannot see").expect("written");
    let url = ListenUrl {
        address: HttpAddress::Unix(socket.clone()),
        needs_tls: false,
        serves_grpc: true,
    };
    let mut config = Config {
        address: free_address(),
        http: Vec::new(),
        client_urls: vec![url],
        root_password_file: Some(password),
        ..Config::new(dir.path().join("data"))
    };
    config.api.bcrypt_cost = 4;
    let service = Service::start(config).expect("the server starts");
    let start = Instant::now();
    while !service.node().users().is_auth_enabled() {
        assert!(start.elapsed() < TIMEOUT, "authentication is still disabled");
        thread::yield_now();
    }
    Server { socket, service, _dir: dir }
}

pub(crate) fn free_address() -> Address {
    let socket = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
    Address::local(socket.expect("a free port").port())
}

/// Sends `request` on a new connection, and returns all bytes of the response.
fn exchange(request: &[u8]) -> Result<Vec<u8>, String> {
    let mut running = SERVER.lock().expect("no input has failed");
    let socket = &running.get_or_insert_with(start_server).socket;
    let mut stream = UnixStream::connect(socket).expect("the server listens");
    stream.set_write_timeout(Some(TIMEOUT)).expect("a socket");
    stream.write_all(request).map_err(text)?;
    let mut response = Vec::new();
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("a socket");
    if stream.read_to_end(&mut response).is_err() {
        stream.shutdown(Shutdown::Write).map_err(text)?;
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        if let Err(error) = stream.read_to_end(&mut response) {
            assert_ne!(error.kind(), ErrorKind::WouldBlock, "the connection stays open");
        }
    }
    Ok(response)
}

fn http1(input: &[u8]) -> Verdict {
    let is_success = exchange(input)?.starts_with(b"HTTP/1.1 200");
    if is_success { Ok(()) } else { Err("no success".into()) }
}

/// Sends the connection preface, followed by the input.
fn http2(input: &[u8]) -> Verdict {
    const HEADERS: u8 = 1;
    let response = exchange(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", input].concat())?;
    if frame_types(&response).contains(&HEADERS) { Ok(()) } else { Err("no response".into()) }
}

/// Returns the type of each HTTP/2 frame in `bytes`.
pub(crate) fn frame_types(mut bytes: &[u8]) -> Vec<u8> {
    let mut types = Vec::new();
    while let Some(&[high, middle, low, kind, ..]) = bytes.first_chunk::<9>() {
        types.push(kind);
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        bytes = bytes.get(9 + length..).unwrap_or_default();
    }
    types
}

/// Parses lines of the form `name: value`, and skips the others.
pub(crate) fn parse_headers(lines: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in lines.split(|byte| *byte == b'\n') {
        if let Some(at) = line.iter().position(|byte| *byte == b':')
            && let Ok(name) = HeaderName::from_bytes(&line[..at])
            && let Ok(value) = HeaderValue::from_bytes(line[at + 1..].trim_ascii())
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Checks the defenses against web pages: a host name that another machine controls is rejected,
/// and so is any request that a form can send.
fn headers(input: &[u8]) -> Verdict {
    let headers = parse_headers(input);
    // Browsers send only ASCII in these headers.
    let value = |name| headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default();
    if check_host(Some("localhost"), &headers).is_ok() {
        let host = value(header::HOST).to_ascii_lowercase();
        let name = host.split(':').next().unwrap_or_default().trim_matches(['[', ']']);
        let is_number = name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'.');
        assert!(is_number || name == "localhost", "{host}");
    }
    if let Some((status, reason)) = cross_site_rejection(&headers) {
        assert!(status.is_client_error() && !reason.is_empty());
        return Err(reason);
    }
    assert!(
        value(header::CONTENT_TYPE).to_ascii_lowercase().starts_with("application/octet-stream")
    );
    Ok(())
}
