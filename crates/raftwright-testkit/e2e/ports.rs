//! Free ports for the tests.

use std::env;
use std::fs::File;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process;
use std::sync::{Mutex, PoisonError};

use socket2::{Domain, Socket, Type};

/// The first port. All ports are below the range from which the system assigns ports to outgoing
/// connections. Otherwise such a connection could use the port of a stopped server.
const FIRST: u16 = 10_100;
const BLOCKS: u16 = 400;
const BLOCK_PORTS: u16 = 50;

static TAKEN: Mutex<Taken> = Mutex::new(Taken { blocks: Vec::new(), next: 0, end: 0 });

/// The ports that this process has reserved.
struct Taken {
    /// A locked file stands for each block of ports. It is held until the process ends, so
    /// that two test runs use different ports.
    blocks: Vec<File>,
    /// The remaining ports of the last block.
    next: u16,
    end: u16,
}

/// Lets a test start `raft dev`, which takes free ports from 9990 on, until the file is dropped.
pub fn share_dev_ports() -> File {
    let file = dev_ports_file();
    file.lock_shared().expect("the lock");
    file
}

/// Keeps `raft dev` of all other tests from running, until the file is dropped. A test needs this if it occupies
/// some of these ports, or wants them back after a restart.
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
            // Reading is enough for the lock, if another user has created the file.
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
    // The socket does not listen: a child of a parallel test may hold it until its exec, and would block the port.
    let bind = |family, ip: IpAddr| {
        let socket = Socket::new(family, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::new(ip, port).into())
    };
    let v4 = bind(Domain::IPV4, Ipv4Addr::LOCALHOST.into());
    let v6 = bind(Domain::IPV6, Ipv6Addr::LOCALHOST.into());
    // Without IPv6, the error is not `EADDRINUSE`.
    v4.is_ok() && !v6.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
}
