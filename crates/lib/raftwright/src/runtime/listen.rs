//! Opens the listening sockets of a node. If the node's host name does not resolve yet, startup
//! waits until it does.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::time::Duration;

use raftwright_protocol::Address;
use raftwright_replica::notice::Notice;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::net::dial;
use crate::runtime::context::NodeContext;
use crate::{Failure, FailureClass, notice};

/// Size of the listen backlog: the number of connections that may wait to be accepted.
const BACKLOG: i32 = 1024;

/// Delay before retrying the lookup of a host name that did not resolve.
const NAME_RETRY: Duration = Duration::from_secs(1);

/// The address that a node listens on, and its listening sockets.
#[derive(Debug)]
pub(crate) struct ListenAddress {
    /// The address to listen on.
    address: Address,
    /// Set if `address` is an explicit bind address. Other members and clients then connect to the
    /// node's advertised address instead.
    has_bind_address: bool,
    /// The listening sockets, or `None` if the host name has not resolved yet.
    pub(crate) listeners: Option<Vec<TcpListener>>,
}

impl ListenAddress {
    /// Listens on `bind` if it is given, and otherwise on the node's advertised address `own`.
    pub(crate) fn open(own: &Address, bind: Option<Address>) -> Result<Self, Failure> {
        let has_bind_address = bind.is_some();
        let address = bind.unwrap_or_else(|| own.clone());
        let listeners = listen(&address)?;
        Ok(Self { address, has_bind_address, listeners })
    }

    /// Waits until the host name resolves, logs the address, and returns the listening sockets.
    /// Returns `None` if the node is asked to stop first.
    pub(crate) async fn wait_for_listeners(
        self,
        context: &mut NodeContext,
    ) -> Result<Option<Vec<TcpListener>>, Failure> {
        let Self { address, has_bind_address, mut listeners } = self;
        if listeners.is_none() {
            let host = address.host().unwrap_or_default();
            notice::emit(&Notice::Warning(format!(
                "waiting for the host name {host} to resolve, so that this server can listen on it"
            )));
            listeners = context.unless_stopped(wait_for_name(&address)).await.transpose()?;
        }
        let Some(listeners) = listeners else { return Ok(None) };

        let is_local = |listener: &TcpListener| {
            listener.local_addr().is_ok_and(|address| address.ip().is_loopback())
        };
        let loopback = listeners.iter().all(is_local);
        let only = if loopback { ", this machine only" } else { "" };
        notice::emit(&Notice::Fact(format!("listening at {address}{only}")));
        if has_bind_address {
            let own = &context.settings.address;
            notice::emit(&Notice::Fact(format!("other servers and clients dial {own}")));
        } else if loopback && !address.is_loopback() {
            warn_of_loopback(context);
        }
        Ok(Some(listeners))
    }
}

/// Retries the lookup of the address's host name until it resolves, and then listens on it.
async fn wait_for_name(address: &Address) -> Result<Vec<TcpListener>, Failure> {
    loop {
        sleep(NAME_RETRY).await;
        let owned_address = address.clone();
        let listening = spawn_blocking(move || listen(&owned_address)).await;
        if let Some(listeners) = listening.map_err(|_| Failure::for_panicked_thread())?? {
            return Ok(listeners);
        }
    }
}

/// Logs a warning if an initial member is on another machine and therefore cannot reach this node.
/// Called when the node's own host name resolves to a loopback address, which is a common
/// `/etc/hosts` setup.
fn warn_of_loopback(context: &NodeContext) {
    let own = context.settings.address.clone();
    let others: Vec<Address> =
        context.settings.cluster.iter().filter(|other| **other != own).cloned().collect();
    tokio::spawn(async move {
        for other in others {
            let Ok(found) = dial::resolve(&other).await else { continue };
            if found.iter().any(|at| !at.ip().is_loopback()) {
                return notice::emit(&Notice::Unreachable {
                    member: other.to_string(),
                    host: own.host().unwrap_or_default().to_owned(),
                    bind: format!("0.0.0.0:{}", own.port()),
                });
            }
        }
    });
}

/// Listens on all alternatives of an address. Returns `None` if a host name does not resolve.
fn listen(address: &Address) -> Result<Option<Vec<TcpListener>>, Failure> {
    let mut all = Vec::new();
    for alternative in address.alternatives() {
        let Some(listeners) = listen_at_host(&alternative)? else { return Ok(None) };
        all.extend(listeners);
    }
    Ok(Some(all))
}

/// Listens on one host and port. An address without a host listens on the IPv4 and IPv6 loopback
/// addresses. Returns `None` if the host name does not resolve.
fn listen_at_host(address: &Address) -> Result<Option<Vec<TcpListener>>, Failure> {
    let failed = |error: io::Error| {
        Failure::new(
            FailureClass::Address(error.kind()),
            format!("cannot listen at {address}: {error}"),
        )
    };
    if let Some(host) = address.host() {
        let Ok(found) = (host, address.port()).to_socket_addrs() else { return Ok(None) };
        let listeners: io::Result<Vec<TcpListener>> = found.map(listen_at).collect();
        return Ok(Some(listeners.map_err(failed)?));
    }

    let ipv4 = listen_at(SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), address.port()));
    let ipv4 = ipv4.map_err(failed)?;
    match listen_at(SocketAddr::new(IpAddr::V6(Ipv6Addr::LOCALHOST), address.port())) {
        Ok(ipv6) => Ok(Some(vec![ipv4, ipv6])),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(failed(error)),
        // This machine does not support IPv6.
        Err(_) => Ok(Some(vec![ipv4])),
    }
}

/// Opens a non-blocking listening socket on `address`.
fn listen_at(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // `[::]` accepts both IPv4 and IPv6 connections.
        socket.set_only_v6(!address.ip().is_unspecified())?;
    }
    // Allow binding the port while connections of a previous process are still in TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}
