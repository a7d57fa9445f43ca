//! Allocates free ports for tests.

use std::env;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// The lowest port. All our ports are below the ephemeral port range, because an outgoing
/// connection could otherwise take the port of a stopped server.
const FIRST: u16 = 10_100;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

static TAKEN: Mutex<Taken> = Mutex::new(Taken { blocks: Vec::new(), next: 0, end: 0 });

/// The ports that this process has reserved.
struct Taken {
    /// One lock file for each reserved block of ports. The locks are held until the process exits,
    /// so that concurrent test runs use different ports.
    blocks: Vec<File>,
    /// The remaining ports of the last block.
    next: u16,
    end: u16,
}

/// Takes a shared lock on the ports that `raft dev` uses (free ports from 9990 up). A test must
/// hold the returned file while it runs `raft dev`.
pub fn share_dev_ports() -> File {
    let file = dev_ports_file();
    file.lock_shared().expect("the lock");
    file
}

/// Takes an exclusive lock that keeps other tests from running `raft dev` until the file is
/// dropped. A test needs this lock if it occupies some of the ports, or needs the same ports after
/// a restart.
pub fn own_dev_ports() -> File {
    let file = dev_ports_file();
    file.lock().expect("the lock");
    file
}

fn dev_ports_file() -> File {
    File::create(crate::target_dir().join("tmp/dev-ports")).expect("a file to lock")
}

/// Returns free ports that no other test uses.
pub fn free_ports<const N: usize>() -> [u16; N] {
    [(); N].map(|()| free_port())
}

/// Returns one free port.
pub(crate) fn free_port() -> u16 {
    let mut taken = TAKEN.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        if taken.next == taken.end {
            taken.take_block();
        }
        let port = taken.next;
        taken.next += 1;
        if is_free(port) {
            return port;
        }
    }
}

impl Taken {
    fn take_block(&mut self) {
        let start = process::id() % u32::from(BLOCKS);
        let start = u16::try_from(start).expect("less than BLOCKS");
        for number in (start..BLOCKS).chain(0..start) {
            // If another user created the file, opening it read-only is enough to lock it.
            let path = env::temp_dir().join(format!("raft-e2e-ports-{number}"));
            if let Ok(held) = File::create_new(&path).or_else(|_| File::open(&path))
                && held.try_lock().is_ok()
            {
                self.blocks.push(held);
                self.next = FIRST + number * BLOCK_PORTS;
                self.end = self.next + BLOCK_PORTS;
                return;
            }
        }
        panic!("all ports from {FIRST} on are in use by other test runs");
    }
}

fn is_free(port: u16) -> bool {
    // Bind without listening. A child of a parallel test may inherit the socket until it calls
    // exec, and a listening socket would block the port during that time.
    let bind = |family, ip: IpAddr| {
        let socket = Socket::new(family, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(ip, port).into())
    };
    let v4 = bind(Domain::IPV4, Ipv4Addr::LOCALHOST.into());
    let v6 = bind(Domain::IPV6, Ipv6Addr::LOCALHOST.into());
    // On a machine without IPv6, the second bind fails with a different error.
    v4.is_ok() && !v6.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
