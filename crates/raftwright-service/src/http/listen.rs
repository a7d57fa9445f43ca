//! HTTP addresses and their listening sockets.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use std::{fs, io};

use raftwright::frontend::set_user_timeout;
use raftwright_protocol::Address;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};

use crate::http::access::{AccessError, AccessOptions, AccessPolicy};

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 4096;

/// A connection may be silent for days. After this time the system probes if its client is still there.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// Time after which a client is dead if it acknowledges neither probes nor data.
const DEAD_AFTER: Duration = Duration::from_secs(60);

/// An address for HTTP: `HOST:PORT`, `:PORT`, a URL, or `unix:PATH`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display, derive_more::From)]
pub enum HttpAddress {
    /// A TCP port. Without a host, only this machine can connect.
    #[display("{_0}")]
    #[from]
    Tcp(Address),
    /// The path of a unix socket.
    #[display("unix:{}", _0.display())]
    Unix(PathBuf),
}

/// An address for HTTP at which the scheme alone decides who gets in, as in etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenUrl {
    /// Where to listen.
    pub address: HttpAddress,
    /// The scheme is `https` or `unixs`.
    pub needs_tls: bool,
}

/// An address for HTTP, with its listening sockets once it is [open](Self::open). The server of a standby opens a closed
/// one when it takes over.
#[derive(Debug)]
pub struct HttpListeners {
    address: HttpAddress,
    content: Content,
    pub(crate) policy: AccessPolicy,
    tcp: Vec<TcpListener>,
    unix: Option<UnixListener>,
}

/// A listening socket that belongs to a runtime.
pub(crate) enum Listener {
    Tcp(tokio::net::TcpListener),
    Unix(tokio::net::UnixListener),
}

/// A new connection that belongs to no runtime yet.
pub(crate) enum Accepted {
    /// With the address of the client.
    Tcp(std::net::TcpStream, SocketAddr),
    Unix(UnixStream),
}

/// Paths that an HTTP address serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// etcd's API, the console, and the paths below.
    Everything,
    /// `/livez`, `/readyz`, `/health` and `/metrics`, which change nothing and show no data.
    Health,
}

/// Reason why an address cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// The options do not protect the address.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The system refused.
    #[error("cannot listen for HTTP at {0}: {1}")]
    Listen(HttpAddress, #[source] io::Error),
}

impl FromStr for HttpAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A host may be called unix.
        let path = text.strip_prefix("unix:").filter(|path| path.parse::<u16>().is_err());
        match path.map(|path| path.strip_prefix("//").unwrap_or(path)) {
            Some("") => Err("unix: needs the path of a socket, as in unix:/run/raft.sock".into()),
            Some(path) => Ok(Self::Unix(path.into())),
            None => Address::parse_or_url(text).map(Self::Tcp).map_err(|error| error.to_string()),
        }
    }
}

impl HttpAddress {
    /// Returns the address, unless it is a unix socket.
    #[must_use]
    pub const fn tcp(&self) -> Option<&Address> {
        match self {
            Self::Tcp(address) => Some(address),
            Self::Unix(_) => None,
        }
    }
}

/// Listens for HTTP.
pub fn bind(
    address: impl Into<HttpAddress>,
    options: AccessOptions,
) -> Result<HttpListeners, BindError> {
    HttpListeners::closed(address.into(), options)?.open()
}

/// Listens for health checks and requests for metrics. Other machines may reach the address.
pub fn bind_health(address: &Address) -> Result<HttpListeners, BindError> {
    HttpListeners::without_sockets(address.clone().into(), Content::Health, AccessPolicy::Open)
        .open()
}

fn listen_at_path(path: &Path) -> io::Result<UnixListener> {
    // An earlier server has left its socket behind.
    if fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
        && UnixStream::connect(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
    {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    listener.set_nonblocking(true).map(|()| listener)
}

fn listen(address: &Address) -> io::Result<Vec<TcpListener>> {
    let mut listeners = Vec::new();
    if address.is_hostless() {
        listeners.push(TcpListener::bind((Ipv4Addr::LOCALHOST, address.port()))?);
        match TcpListener::bind((Ipv6Addr::LOCALHOST, address.port())) {
            Ok(six) => listeners.push(six),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // The machine has no IPv6.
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
        // `[::]` includes IPv4, whatever the default of the system is.
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

impl HttpListeners {
    const fn without_sockets(address: HttpAddress, content: Content, policy: AccessPolicy) -> Self {
        Self { address, content, policy, tcp: Vec::new(), unix: None }
    }

    /// Returns an address that is not open yet.
    pub fn closed(address: HttpAddress, options: AccessOptions) -> Result<Self, AccessError> {
        let policy = AccessPolicy::choose(address.tcp(), options)?;
        Ok(Self::without_sockets(address, Content::Everything, policy))
    }

    /// The same with etcd's rules: users of this machine count like all others, and the umask decides who can use a unix
    /// socket.
    pub fn closed_at_url(url: &ListenUrl, content: Content) -> Self {
        Self::without_sockets(
            url.address.clone(),
            content,
            AccessPolicy::Scheme { needs_tls: url.needs_tls },
        )
    }

    /// Returns this address with its listening sockets.
    pub fn open(&self) -> Result<Self, BindError> {
        let sockets = match &self.address {
            HttpAddress::Tcp(address) => listen(address).map(|tcp| (tcp, None)),
            HttpAddress::Unix(path) => listen_at_path(path).and_then(|unix| {
                if !matches!(self.policy, AccessPolicy::Scheme { .. }) {
                    // The policy checks the user, as at a port of this machine.
                    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
                }
                Ok((Vec::new(), Some(unix)))
            }),
        };
        let (tcp, unix) =
            sockets.map_err(|error| BindError::Listen(self.address.clone(), error))?;
        Ok(Self { address: self.address.clone(), policy: self.policy.clone(), tcp, unix, ..*self })
    }

    pub(crate) const fn is_open(&self) -> bool {
        !self.tcp.is_empty() || self.unix.is_some()
    }

    /// Returns the addresses of the TCP sockets.
    pub(crate) fn sockets(&self) -> Vec<SocketAddr> {
        self.tcp.iter().filter_map(|listener| listener.local_addr().ok()).collect()
    }

    /// Returns the host of a loopback address, or `localhost` if it has none. Returns `None` if
    /// other machines can reach the address, or no browser can.
    pub(crate) fn own_host(&self) -> Option<&str> {
        let address = self.address.tcp().filter(|address| address.is_loopback())?;
        Some(address.host().unwrap_or("localhost"))
    }

    /// Returns the address.
    pub const fn address(&self) -> &HttpAddress {
        &self.address
    }

    /// Returns the URL of the console.
    pub fn url(&self) -> String {
        self.url_with(|host| host.unwrap_or("localhost")) + "/"
    }

    /// Returns the URL for etcd's list of members. A wildcard is no address to connect to, so the host of the
    /// member takes its place.
    pub fn client_url(&self, member: &Address) -> String {
        let is_usable = |host: &&str| !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        self.url_with(|host| {
            let own = host.and_then(|host| Some(host).filter(is_usable).or(member.host()));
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

    /// Returns the TCP sockets, which do not block.
    pub fn into_listeners(self) -> Vec<TcpListener> {
        self.tcp
    }

    /// Gives the sockets to the current runtime.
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
                    TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL);
                let socket = SockRef::from(&stream);
                // These fail only if the connection has ended, which its first read shows.
                let _ = socket.set_tcp_nodelay(true);
                let _ = socket.set_tcp_keepalive(&probes);
                let _ = set_user_timeout(&stream, DEAD_AFTER);
                Ok(Accepted::Tcp(stream.into_std()?, peer))
            }
        }
    }
}

impl Accepted {
    /// Returns the machine of the client.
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
    fn urls_for_people() {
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
