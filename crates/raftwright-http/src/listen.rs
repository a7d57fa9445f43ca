//! HTTP listeners, with a limit on the number of connections.

use std::future::Future;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use raftwright_protocol::Address;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::access::{AccessError, AccessOptions, Gate};
use crate::connection::limit::{ConnectionSlot, ConnectionSlots, RequestConnection, SILENCE_MAX};
use crate::connection::{HttpStream, Tls};

/// Delay after a failed accept, because the system lacks some resource.
const PAUSE: Duration = Duration::from_millis(100);

/// Listening sockets for HTTP.
#[derive(Debug)]
pub struct HttpListeners {
    address: Address,
    content: Content,
    gate: Gate,
    listeners: Vec<TcpListener>,
}

/// Paths that an HTTP address serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Everything,
    /// `/livez`, `/readyz` and `/metrics`, which change nothing and show no data.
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
    Listen(Address, io::Error),
}

/// Listens for HTTP. As for the server's own port, an address without a host accepts connections
/// from this machine only.
pub fn bind(address: &Address, options: AccessOptions) -> Result<HttpListeners, BindError> {
    let gate = Gate::choose(address, options)?;
    Ok(HttpListeners { gate, ..listen_for(Content::Everything, address)? })
}

/// Listens for health checks and requests for metrics. Other machines may reach the address.
pub fn bind_health(address: &Address) -> Result<HttpListeners, BindError> {
    listen_for(Content::Health, address)
}

fn listen_for(content: Content, address: &Address) -> Result<HttpListeners, BindError> {
    let listeners = listen(address).map_err(|error| BindError::Listen(address.clone(), error))?;
    Ok(HttpListeners { address: address.clone(), content, gate: Gate::Open, listeners })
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
            listeners.push(TcpListener::bind(socket)?);
        }
    }
    for listener in &listeners {
        listener.set_nonblocking(true)?;
    }
    Ok(listeners)
}

impl HttpListeners {
    /// Returns the host of a loopback address, or `localhost` if it has none. Returns `None` if
    /// other machines can reach the address.
    pub(crate) fn own_host(&self) -> Option<&str> {
        self.address.is_loopback().then(|| self.address.host().unwrap_or("localhost"))
    }

    /// Returns the URL of the live page.
    pub fn url(&self) -> String {
        self.url_with(self.address.host().unwrap_or("localhost")) + "/"
    }

    /// Returns the URL for etcd's list of members. A wildcard is no address to connect to, so the host of the
    /// member takes its place.
    pub fn client_url(&self, member: &Address) -> String {
        let host = match self.address.host() {
            Some(host) if host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => member.host(),
            host => host,
        };
        self.url_with(host.unwrap_or("127.0.0.1"))
    }

    fn url_with(&self, host: &str) -> String {
        let scheme = if self.gate.needs_tls() { "https" } else { "http" };
        let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
        format!("{scheme}://{host}:{}", self.address.port())
    }

    pub(crate) const fn gate(&self) -> &Gate {
        &self.gate
    }

    pub(crate) const fn content(&self) -> Content {
        self.content
    }

    /// Returns the sockets, which do not block.
    pub fn into_listeners(self) -> Vec<TcpListener> {
        self.listeners
    }
}

/// HTTP listener that accepts a connection only when the limit on connections allows it.
pub(crate) struct LimitedListener {
    listener: tokio::net::TcpListener,
    slots: Arc<ConnectionSlots>,
    request_timeout: Duration,
    tls: Option<Tls>,
}

impl LimitedListener {
    pub(crate) fn new(
        listener: TcpListener,
        slots: Arc<ConnectionSlots>,
        request_timeout: Duration,
    ) -> io::Result<Self> {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        Ok(Self { listener, slots, request_timeout, tls: None })
    }

    /// Lets clients use TLS, if there are certificates.
    pub(crate) fn with_tls(self, tls: Option<Tls>) -> Self {
        Self { tls, ..self }
    }
}

impl Listener for LimitedListener {
    type Io = TimedConnection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            match self.listener.accept().await {
                Ok((stream, address)) => {
                    // The page's events are small, and should not wait for each other.
                    let _ = stream.set_nodelay(true);
                    // A watch may be silent for hours: then the system finds out if the client is gone.
                    let probes =
                        TcpKeepalive::new().with_time(SILENCE_MAX).with_interval(SILENCE_MAX / 3);
                    let _ = SockRef::from(&stream).set_tcp_keepalive(&probes);
                    let slot = self.slots.wait_for_slot().await;
                    let silence = Box::pin(sleep(self.request_timeout));
                    let has_asked = false;
                    let Ok(own) = stream.local_addr() else { continue };
                    let stream = HttpStream::new(stream, address, self.tls.clone());
                    return (TimedConnection { stream, silence, has_asked, slot, own }, address);
                }
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        self.listener.local_addr()
    }
}

/// HTTP connection that counts towards the limit until it ends. It times out if no request arrives,
/// and later if no data passes.
pub(crate) struct TimedConnection {
    /// Address of this end.
    own: SocketAddr,
    stream: HttpStream,
    /// Timer that ends the connection.
    silence: Pin<Box<Sleep>>,
    has_asked: bool,
    slot: Arc<ConnectionSlot>,
}

impl Connected<IncomingStream<'_, LimitedListener>> for RequestConnection {
    fn connect_info(incoming: IncomingStream<'_, LimitedListener>) -> Self {
        let TimedConnection { slot, stream, own, .. } = incoming.io();
        Self::new(Arc::clone(slot), stream.tls_client(), *own, *incoming.remote_addr())
    }
}

impl TimedConnection {
    /// Passes on the result of a read or write, and ends the HTTP connection when its timer
    /// expires. After the first request, all data restarts the timer.
    fn fail_on_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        passed: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if passed.is_ready() {
            self.has_asked |= self.slot.has_received_request();
            if self.has_asked {
                self.silence.as_mut().reset(Instant::now() + self.slot.silence_max());
            }
            return passed;
        }
        if self.slot.must_close(context) {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        while self.silence.as_mut().poll(context).is_ready() {
            if self.slot.has_stream() {
                self.silence.as_mut().reset(Instant::now() + SILENCE_MAX);
                continue;
            }
            if self.has_asked || !self.slot.has_received_request() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            // The first request arrived in the meantime.
            self.has_asked = true;
            self.silence.as_mut().reset(Instant::now() + SILENCE_MAX);
        }
        Poll::Pending
    }
}

impl AsyncRead for TimedConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let passed = Pin::new(&mut self.stream).poll_read(context, buffer);
        self.fail_on_timeout(context, passed)
    }
}

impl AsyncWrite for TimedConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let passed = Pin::new(&mut self.stream).poll_write(context, bytes);
        self.fail_on_timeout(context, passed)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::extract::ConnectInfo;
    use axum::middleware::{Next, from_fn};
    use axum::routing::get;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::connection::limit::{self, REQUEST_TIMEOUT};

    fn address(text: &str) -> Address {
        text.parse().expect("an address")
    }

    #[test]
    fn a_taken_port_is_named() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let port = taken.local_addr().expect("bound").port();
        let error = bind(&Address::local(port), AccessOptions::default()).expect_err("taken");
        assert!(matches!(error, BindError::Listen(..)));
        assert!(error.to_string().contains(&format!(":{port}")), "{error}");
    }

    #[test]
    fn urls_for_people() {
        let listeners = |text, gate| HttpListeners {
            address: address(text),
            content: Content::Everything,
            gate,
            listeners: Vec::new(),
        };
        let everywhere = listeners("0.0.0.0:2379", Gate::Certificate);
        assert_eq!(everywhere.client_url(&address("a:9990")), "https://a:2379");
        let url = |text| listeners(text, Gate::Open).url();
        assert_eq!(url(":19990"), "http://localhost:19990/");
        assert_eq!(url("[::1]:19990"), "http://[::1]:19990/");
        assert_eq!(url("10.0.0.1:80"), "http://10.0.0.1:80/");
    }

    /// Returns a listener that allows one ordinary connection, and another one reserved for health
    /// checks.
    fn listener_for_one(request_timeout: Duration) -> (LimitedListener, SocketAddr) {
        listener_with(ConnectionSlots::new(1, 0, 1), request_timeout)
    }

    fn listener_with(
        slots: ConnectionSlots,
        request_timeout: Duration,
    ) -> (LimitedListener, SocketAddr) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        listener.set_nonblocking(true).expect("set");
        let address = listener.local_addr().expect("bound");
        let limited = LimitedListener::new(listener, Arc::new(slots), request_timeout);
        (limited.expect("registered"), address)
    }

    fn serve_test_routes(limited: LimitedListener) {
        let slow = || async { std::future::pending::<&str>().await };
        type Connection = ConnectInfo<RequestConnection>;
        let admit_etcd = async |ConnectInfo(connection): Connection, request, next: Next| {
            limit::admit_etcd_request(&connection, request, |request| next.run(request)).await
        };
        let admit = async |ConnectInfo(connection): Connection, request, next: Next| {
            limit::admit_request(&connection, request, |request| next.run(request)).await
        };
        let router = Router::new()
            .route("/version", get(async || "3.6.0"))
            .route_layer(from_fn(admit_etcd))
            .route("/", get(async || "here"))
            .route("/livez", get(async || "live"))
            .route("/slow", get(slow))
            .layer(from_fn(admit))
            .into_make_service_with_connect_info::<RequestConnection>();
        tokio::spawn(async move { axum::serve(limited, router).await });
    }

    async fn send_get(address: SocketAddr, path: &str) -> TcpStream {
        let mut client = TcpStream::connect(address).await.expect("connected");
        let request = format!("GET {path} HTTP/1.1\r\nhost: here\r\nconnection: close\r\n\r\n");
        client.write_all(request.as_bytes()).await.expect("sent");
        client
    }

    async fn read_response(mut client: TcpStream) -> String {
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("answered");
        answer
    }

    #[tokio::test]
    async fn a_connection_without_a_request_ends() {
        let (limited, address) = listener_for_one(Duration::from_millis(50));
        serve_test_routes(limited);
        let silent = TcpStream::connect(address).await.expect("connected");
        assert_eq!(read_response(silent).await, "");
    }

    /// The oldest connection without a request is closed to make room for the next one.
    #[tokio::test]
    async fn connections_without_a_request_keep_nobody_out() {
        let (limited, address) = listener_for_one(Duration::from_secs(3600));
        serve_test_routes(limited);
        let mut silent = Vec::new();
        for _ in 0..20 {
            silent.push(TcpStream::connect(address).await.expect("connected"));
        }
        let answer = read_response(send_get(address, "/livez").await).await;
        assert!(answer.starts_with("HTTP/1.1 200 OK") && answer.ends_with("live"), "{answer}");
    }

    #[tokio::test]
    async fn the_last_places_are_for_health_checks() {
        let (limited, address) = listener_for_one(Duration::from_secs(3600));
        serve_test_routes(limited);
        let _busy = send_get(address, "/slow").await;
        for _ in 0..3 {
            let refused = read_response(send_get(address, "/").await).await;
            assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
            let live = read_response(send_get(address, "/livez").await).await;
            assert!(live.starts_with("HTTP/1.1 200 OK") && live.ends_with("live"), "{live}");
        }
    }

    #[tokio::test]
    async fn programs_for_etcd_leave_places_for_the_page() {
        let slots = ConnectionSlots::new(1, 1, 0);
        let (limited, address) = listener_with(slots, Duration::from_secs(3600));
        serve_test_routes(limited);
        let _busy = send_get(address, "/slow").await;
        for _ in 0..3 {
            let refused = read_response(send_get(address, "/version").await).await;
            assert!(refused.starts_with("HTTP/1.1 503"), "{refused}");
            let page = read_response(send_get(address, "/").await).await;
            assert!(page.starts_with("HTTP/1.1 200 OK") && page.ends_with("here"), "{page}");
        }
    }

    #[tokio::test]
    async fn after_a_request_each_byte_begins_the_silence_anew() {
        let (mut limited, address) = listener_for_one(REQUEST_TIMEOUT);
        let mut client = TcpStream::connect(address).await.expect("connected");
        let (mut conversation, _) = limited.accept().await;
        conversation.slot.record_request();
        let first = conversation.silence.deadline();
        client.write_all(b"?").await.expect("sent");
        conversation.read_u8().await.expect("received");
        let second = conversation.silence.deadline();
        conversation.write_all(b"!").await.expect("sent");
        assert!(first < second && second < conversation.silence.deadline());
    }
}
