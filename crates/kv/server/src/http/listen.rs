//! Parses HTTP addresses and opens their listening sockets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use std::{fs, io};

use raftwright::internal::set_user_timeout;
use raftwright_protocol::Address;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tracing::{info, warn};

use crate::http::access::{AccessError, AccessOptions, AccessPolicy};

/// Maximum number of connections that may wait in the kernel to be accepted.
const BACKLOG: i32 = 4096;

/// TCP keepalive settings. A connection may be idle for days, so after this much idle time the
/// kernel starts probing whether the client is still there.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);

/// A client is considered dead if it acknowledges neither keepalive probes nor data for this long.
const DEAD_AFTER: Duration = KEEPALIVE_IDLE.saturating_mul(2);

/// An address to serve HTTP on: `HOST:PORT`, `:PORT`, a URL, or `unix:PATH`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, derive_more::From)]
pub enum HttpAddress {
    /// A TCP address. If it has no host, only this machine can connect.
    #[display("{_0}")]
    #[from]
    Tcp(Address),
    /// The path of a Unix socket.
    #[display("unix:{}", _0.display())]
    Unix(PathBuf),
}

/// An HTTP address with etcd's access rules, under which the URL scheme alone determines who may
/// connect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenUrl {
    /// The address to listen on.
    pub address: HttpAddress,
    /// Whether the scheme is `https` or `unixs`.
    pub needs_tls: bool,
    /// `false` for a URL in `--listen-client-http-urls`.
    pub serves_grpc: bool,
}

/// An HTTP address with its access policy and, once it has been [opened](Self::open), its listening
/// sockets.
#[derive(Debug)]
pub struct HttpListeners {
    address: HttpAddress,
    content: Content,
    pub(crate) policy: AccessPolicy,
    pub(crate) serves_grpc: bool,
    tcp: Vec<TcpListener>,
    unix: Option<UnixListener>,
}

/// A listening socket that is registered with a tokio runtime.
pub(crate) enum Listener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

/// A newly accepted connection that is not registered with a runtime yet, so it can be moved to any
/// thread.
pub(crate) enum Accepted {
    /// A TCP connection and the client's address.
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(UnixStream),
}

/// The set of paths that an HTTP address serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// etcd's API, the console, and the paths of [`Self::Health`].
    Everything,
    /// Only `/livez`, `/readyz`, `/health` and `/metrics`, which are read-only and expose no stored
    /// data.
    Health,
}

/// The reason why an HTTP address cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The access options are contradictory or would leave the address unprotected.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The operating system returned an error, for example because the port is in use.
    #[error("cannot listen for HTTP at {0}: {1}")]
    Listen(HttpAddress, #[source] io::Error),
}

impl FromStr for HttpAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // `unix:2379` is a port on a host named `unix`, not a socket path.
        let path = text.strip_prefix("unix:").filter(|path| path.parse::<u16>().is_err());
        match path.map(|path| path.strip_prefix("//").unwrap_or(path)) {
            Some("") => Err("unix: needs the path of a socket, as in unix:/run/raft.sock".into()),
            Some(path) => Ok(Self::Unix(path.into())),
            None => Address::parse_or_url(text).map(Self::Tcp).map_err(|error| error.to_string()),
        }
    }
}

impl HttpAddress {
    /// Returns the TCP address, or `None` for a Unix socket.
    #[must_use]
    pub const fn tcp(&self) -> Option<&Address> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Unix(_) => None,
        }
    }
}

/// Opens an address for etcd's API and the console, with the access policy that follows from
/// `options`. Pass the result to [`serve`](crate::http::serve).
pub fn bind(
    address: impl Into<HttpAddress>,
    options: AccessOptions,
) -> Result<HttpListeners, BindError> {
    HttpListeners::closed(address.into(), options)?.open()
}

/// Opens an address for health checks and metrics only. It requires no authentication, even if
/// other machines can reach it.
pub fn bind_health(address: &Address) -> Result<HttpListeners, BindError> {
    HttpListeners::without_sockets(address.clone().into(), Content::Health, AccessPolicy::Open)
        .open()
}

fn listen_at_path(path: &Path) -> io::Result<UnixListener> {
    // Remove a stale socket file that an earlier server left behind.
    if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn listen(address: &Address) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    if address.is_hostless() {
        listeners.push(TcpListener::bind((Ipv4Addr::LOCALHOST, address.port()))?);
        match TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())) {
            Ok(six) => listeners.push(six),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // Any other error means that the machine has no IPv6.
            Err(_) => {}
        }
    } else {
        let host = address.host().unwrap_or_default();
        for socket in (host, address.port()).to_socket_addrs()? {
            listeners.push(bind_socket(socket)?);
        }
    }
    for listener in &listeners {
        SockRef::from(listener).listen(BACKLOG)?;
        listener.set_nonblocking(true)?;
    }
    Ok(listeners)
}

fn bind_socket(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        // Make `[::]` accept IPv4 as well, regardless of the system's default.
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

impl HttpListeners {
    const fn without_sockets(address: HttpAddress, content: Content, policy: AccessPolicy) -> Self {
        Self { address, content, policy, serves_grpc: true, tcp: Vec::new(), unix: None }
    }

    /// Chooses the access policy for `address` without opening its sockets. Call [`Self::open`] to
    /// start listening.
    pub fn closed(address: HttpAddress, options: AccessOptions) -> Result<Self, AccessError> {
        let policy = AccessPolicy::choose(address.tcp(), options)?;
        Ok(Self::without_sockets(address, Content::Everything, policy))
    }

    /// Like [`Self::closed`], but with etcd's access rules: local users get no special treatment,
    /// and the umask determines who can use a Unix socket.
    pub fn closed_at_url(url: &ListenUrl, content: Content) -> Self {
        let policy = AccessPolicy::Scheme { needs_tls: url.needs_tls };
        let closed = Self::without_sockets(url.address.clone(), content, policy);
        Self { serves_grpc: url.serves_grpc, ..closed }
    }

    /// Binds the address and starts listening.
    pub fn open(self) -> Result<Self, BindError> {
        let sockets = match &self.address {
            HttpAddress::Tcp(address) => listen(address).map(|tcp| (tcp, None)),
            HttpAddress::Unix(path) => listen_at_path(path).and_then(|unix| {
                if !matches!(self.policy, AccessPolicy::Scheme { .. }) {
                    // Let anyone connect, because the access policy checks the user, as it does for
                    // a loopback port.
                    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
                }
                Ok((Vec::new(), Some(unix)))
            }),
        };
        let (tcp, unix) =
            sockets.map_err(|error| BindError::Listen(self.address.clone(), error))?;
        Ok(Self { tcp, unix, ..self })
    }

    /// Returns the address.
    pub const fn address(&self) -> &HttpAddress {
        &self.address
    }

    /// Returns the URL of the console.
    pub fn url(&self) -> String {
        self.url_with(|host| host.unwrap_or("localhost")) + "/"
    }

    /// Logs what is served at this address.
    pub(crate) fn log_url(&self) {
        let url = self.url();
        let has_etcd_rules = matches!(self.policy, AccessPolicy::Scheme { .. });
        let is_local = self.address.tcp().is_none_or(|tcp| tcp.is_loopback());
        if self.content == Content::Health {
            info!(target: "raft", "health checks and metrics are at {url}");
        } else if has_etcd_rules && (self.policy.needs_tls() || is_local) {
            info!(target: "raft", "etcd's API is at {url}, and so is the console");
        } else if has_etcd_rules {
            warn!(
                target: "raft",
                "etcd's API is at {url}; it is unencrypted, and open to anyone unless \
                 authentication is enabled"
            );
        } else if self.address.tcp().is_some() {
            info!(target: "raft", "the console is {url}, metrics are at {url}metrics");
        } else {
            info!(target: "raft", "etcd's API is at {}", url.trim_end_matches('/'));
        }
    }

    /// Returns the URL to publish in etcd's member list. Clients cannot connect to a wildcard
    /// address, so a wildcard is replaced by the host of `member`.
    pub fn client_url(&self, member: &Address) -> String {
        let is_usable = |host: &&str| !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        self.url_with(|host| {
            let own = match host {
                Some(host) if !is_usable(&host) => member.host(),
                _ => host,
            };
            own.filter(is_usable).unwrap_or("127.0.0.1")
        })
    }

    fn url_with<'a>(&'a self, host: impl FnOnce(Option<&'a str>) -> &'a str) -> String {
        let secure = if self.policy.needs_tls() { "s" } else { "" };
        match &self.address {
            HttpAddress::Unix(path) => format!("unix{secure}://{}", path.display()),
            HttpAddress::Tcp(address) => match host(address.host()) {
                host if host.contains(':') => format!("http{secure}://[{host}]:{}", address.port()),
                host => format!("http{secure}://{host}:{}", address.port()),
            },
        }
    }

    /// Returns the paths that the address serves.
    pub const fn content(&self) -> Content {
        self.content
    }

    /// Returns the TCP listeners, which are in non-blocking mode.
    pub fn into_listeners(self) -> Vec<TcpListener> {
        self.tcp
    }

    /// Registers the sockets with the current tokio runtime.
    pub(crate) fn register(self) -> io::Result<Vec<Listener>> {
        let tcp = self.tcp.into_iter().map(|tcp| tcp.try_into().map(Listener::Tcp));
        tcp.chain(self.unix.map(|unix| unix.try_into().map(Listener::Unix))).collect()
    }
}

impl Listener {
    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        match self {
            Self::Unix(listener) => listener.accept().await?.0.into_std().map(Accepted::Unix),
            Self::Tcp(listener) => {
                let (stream, mut peer) = listener.accept().await?;
                peer.set_ip(peer.ip().to_canonical());
                let probes =
                    TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 3);
                let socket = SockRef::from(&stream);
                // These calls fail only if the connection is already closed, which the first read
                // will detect.
                let _is_set = socket.set_tcp_nodelay(true);
                let _is_set = crate::system::limit_unsent(&socket);
                let _is_set = socket.set_tcp_keepalive(&probes);
                let _is_set = set_user_timeout(&stream, DEAD_AFTER);
                Ok(Accepted::Tcp(stream.into_std()?, peer))
            }
        }
    }
}

impl Accepted {
    /// Returns the client's IP address. A client on a Unix socket counts as localhost.
    pub(crate) fn peer(&self) -> IpAddr {
        match self {
            Self::Tcp(_, peer) => peer.ip(),
            Self::Unix(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl AsRawFd for Accepted {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Self::Tcp(stream, _) => stream.as_raw_fd(),
            Self::Unix(stream) => stream.as_raw_fd(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address<A: FromStr<Err: std::fmt::Debug>>(text: &str) -> A {
        text.parse().expect("an address")
    }

    #[test]
    fn listener_addresses_are_formatted_as_urls() {
        let listeners = |text, policy| {
            HttpListeners::without_sockets(address(text), Content::Everything, policy)
        };
        let everywhere = listeners("0.0.0.0:2379", AccessPolicy::Certificate);
        assert_eq!(everywhere.client_url(&address("a:9990")), "https://a:2379");
        assert_eq!(everywhere.client_url(&address(":9990")), "https://127.0.0.1:2379");
        assert_eq!(
            listeners("unix:///a/b", AccessPolicy::Open).client_url(&address(":9990")),
            "unix:///a/b"
        );
        let url = |text| listeners(text, AccessPolicy::Open).url();
        assert_eq!(url(":19990"), "http://localhost:19990/");
        assert_eq!(url("[::1]:19990"), "http://[::1]:19990/");
        assert_eq!(url("10.0.0.1:80"), "http://10.0.0.1:80/");
    }
}
