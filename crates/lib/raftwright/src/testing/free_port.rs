//! [`FreePort`], which reserves a port for a node in a test.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

use crate::Address;

/// A reserved TCP port on 127.0.0.1.
///
/// Until this value is dropped, the operating system does not hand the port to sockets that ask for
/// any free port, even while nothing listens on it. Nodes can still listen on the port, and so can
/// the `TcpListener`s of the standard library and tokio.
#[derive(Debug)]
pub struct FreePort {
    address: Address,
    /// The socket that holds the reservation. It is bound to the wildcard address and never
    /// listens, so both Linux and macOS allow a listener with `SO_REUSEADDR` to bind the same port.
    _bound: Socket,
}

impl FreePort {
    /// Reserves a port. Also [raises the process's limit](crate::raise_open_files_limit) on
    /// open files.
    ///
    /// # Errors
    /// Fails if no port or no file descriptor is available.
    pub fn new() -> io::Result<Self> {
        // Tests run many nodes in one process, and each needs a port.
        crate::budget::raise_open_files_limit();
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
        let bound = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        let bound = SocketAddr::from((Ipv4Addr::LOCALHOST, bound.port()));
        Ok(Self { address: crate::net::dial::parse(&bound.to_string())?, _bound: socket })
    }

    /// Returns the loopback address with the reserved port.
    #[must_use]
    pub const fn address(&self) -> &Address {
        &self.address
    }
}
