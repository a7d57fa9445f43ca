//! Tests that the sockets of dead connections are closed. The test counts all sockets of its
//! process, so it needs its own test binary.
#![cfg(target_os = "linux")]

mod support;

use std::io::{ErrorKind, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileTypeExt;
use std::time::{Duration, Instant};

use raftwright_protocol::Request;
use raftwright_protocol::hello::{PeerIdentity, Role};
use raftwright_protocol::wire::Frame;
use socket2::{Domain, Socket, Type};

use support::{Place, TIMEOUT, Wire};

fn open_sockets() -> usize {
    let files = std::fs::read_dir("/dev/fd").expect("the open files");
    let kinds = files.filter_map(|file| std::fs::metadata(file.ok()?.path()).ok());
    kinds.filter(|file| file.file_type().is_socket()).count()
}

/// Sends requests without reading the responses until the server stops reading, and then closes the
/// socket.
fn ask_without_listening(place: &Place) {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    socket.set_recv_buffer_size(4096).expect("a small receive buffer");
    socket.connect(&SocketAddr::from(([127, 0, 0, 1], place.port)).into()).expect("a connection");
    let mut client = Wire::new(TcpStream::from(socket));
    client.say(&place.hello(Role::Client, PeerIdentity::default()));
    let ask = Frame::Request { id: 1, request: Request::STATUS }.encode();
    let asks = ask.slices().flat_map(|slice| slice.to_vec()).collect::<Vec<u8>>().repeat(64);
    client.stream.set_write_timeout(Some(Duration::from_millis(300))).expect("a timeout");
    let deaf = loop {
        if let Err(error) = client.stream.write_all(&asks) {
            break error;
        }
    };
    assert!(matches!(deaf.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{deaf}");
}

#[test]
fn sockets_of_dead_clients_are_closed() {
    let running = Place::new(0).start(Duration::from_secs(1));
    let place = &running.place;
    let _first = place.dial_as_client();
    // The other member never responds. The server periodically reconnects to it, which takes one
    // extra socket.
    let before = open_sockets() + 1;
    for _ in 0..3 {
        ask_without_listening(place);
    }
    let begun = Instant::now();
    while open_sockets() > before {
        assert!(
            begun.elapsed() < TIMEOUT,
            "{} sockets are open; {before} were open before",
            open_sockets()
        );
        drop(place.dial_as_client());
    }
}
