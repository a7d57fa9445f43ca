//! Lets the `raft` command administer a cluster through its etcd client URLs.
//!
//! `raft` normally sends its requests to the peer port, which members use to talk to each other.
//! The tunnel wraps the same requests in calls to the `Admin` gRPC service, so they can use a
//! client URL and etcd credentials instead.
//!
//! A command can identify a server either by one of the client URLs that the user supplied, or by
//! its member address. The tunnel therefore has to map member addresses to client URLs. It learns
//! the mapping from the status responses that pass through it. For example:
//!
//! 1. The user supplies only `https://a:2379`, and the command requests that server's status.
//! 2. The status lists a member with the address `b:2380` and the client URL `https://b:2379`.
//! 3. When the command connects to `b:2380`, the tunnel opens `https://b:2379` and checks that the
//!    server there really is `b:2380`.
//! 4. If that fails, the tunnel asks `a` to fetch the status of `b:2380`. Only status requests can
//!    be relayed in this way.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::select_ok;
use prost::Message;
use raftwright::LocalUsers;
use raftwright::internal::{DialError, Tunnel, TunnelConnection, TunnelFuture};
use raftwright_handlers::status::Code;
use raftwright_protocol::health::{Absence, NoAnswer};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Address, Answer, Denial, ProblemKind, Reason, Reply, Request};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::ClientUrl;
use super::channel::{CallError, Channel, Failure, Messages, Metadata};
use super::tls::{accept_any_server, certificates, client_config};
use crate::messages::{
    AuthPasswordRequest, AuthenticateResponse, ConnectResponse, MemberStatusRequest, SendRequest,
    SendResponse, SnapshotResponse,
};
use crate::method::Method;
use crate::services::maintenance::snapshot::KEEP_ALIVE_INTERVAL;
use crate::{MEMBER_CLIENT_URLS, locked};

/// Timeout for each part of a snapshot download. It is long because the server scans all its
/// records before it sends the first part.
const PART_TIMEOUT: Duration = KEEP_ALIVE_INTERVAL.saturating_mul(6);

/// How long to wait for a member's own URL before another member is asked about it as well. This
/// must leave time within the 1.5 s that a client allows for its first attempt to connect.
const DIRECT_WAIT: Duration = Duration::from_millis(1100);

/// How much longer to wait for the full status of a member that has refused the connection.
const DETAILS_WAIT: Duration = Duration::from_millis(250);

/// TLS and authentication settings, equivalent to those of `etcdctl`.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Credentials")]
pub struct Credentials {
    /// PEM file with the CA certificates that verify the servers. Defaults to the system's trust
    /// store.
    pub ca: Option<PathBuf>,
    /// Whether to accept any server certificate without verifying it.
    pub skips_verification: bool,
    /// Paths of the client certificate and its private key, both in PEM format.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// User name and password.
    pub login: Option<(String, String)>,
    /// Whether to log in even at a member without a quorum, which accepts only administrators and
    /// may know only an old password. Otherwise the login fails there, and is tried elsewhere.
    pub is_for_diagnosis: bool,
    /// The local users whose servers may be used without TLS. `None` allows all of them.
    pub local_servers: Option<LocalUsers>,
}

/// A [`Tunnel`] that reaches servers through their client URLs. Clones share the authentication
/// token and the known client URLs of the members.
#[derive(Clone, derive_more::Debug)]
#[debug("AdminTunnel")]
pub struct AdminTunnel(Arc<Shared>);

struct Shared {
    urls: Vec<ClientUrl>,
    tls: TlsConnector,
    local_servers: Option<LocalUsers>,
    login: Option<AuthPasswordRequest>,
    /// Whether the user supplied a password, a client certificate or a CA file.
    has_credentials: bool,
    is_for_diagnosis: bool,
    /// The latest authentication token from each URL, newest first. A token is valid on every member,
    /// unless it comes from one without a quorum.
    tokens: Mutex<Vec<(ClientUrl, String)>>,
    /// Maps each member address to the member's client URLs. The URL that worked most recently
    /// comes first.
    members: Mutex<BTreeMap<String, Vec<ClientUrl>>>,
}

/// A direct connection to the target server.
struct Direct {
    tunnel: AdminTunnel,
    url: ClientUrl,
    channel: Channel,
    server: ConnectResponse,
}

/// A connection to another member, which relays status requests to the target server.
struct Indirect {
    member: Direct,
    request: MemberStatusRequest,
}

/// A download in progress of a snapshot in etcd's format.
#[derive(derive_more::Debug)]
#[debug("SnapshotDownload")]
pub struct SnapshotDownload {
    parts: Messages,
    _connection: Direct,
}

impl SnapshotDownload {
    /// Returns the next part of the snapshot file, or `None` once the file is complete. The first
    /// part carries the snapshot's revision.
    ///
    /// # Errors
    /// Fails if the server has no quorum, rejects the request, or sends nothing for 60 seconds. The
    /// file is then incomplete.
    pub async fn next_part(&mut self) -> Result<Option<SnapshotResponse>, DialError> {
        match timeout(PART_TIMEOUT, self.parts.read()).await {
            Ok(part) => part.map_err(dial_error),
            Err(_) => Err(DialError::failed(format!(
                "the server sent no data for {} s",
                PART_TIMEOUT.as_secs()
            ))),
        }
    }
}

impl Credentials {
    /// Builds the TLS connector. Loads the system's trust store only if `is_used` is true, meaning
    /// that some URL uses `https`.
    fn tls(&self, is_used: bool) -> Result<TlsConnector, Failure> {
        let issuers = match &self.ca {
            Some(file) => certificates(file)?,
            None if is_used => rustls_native_certs::load_native_certs().certs,
            None => Vec::new(),
        };
        let mut config = client_config(issuers, self.certificate.as_ref())?;
        if self.skips_verification {
            accept_any_server(&mut config);
        }
        Ok(Arc::new(config).into())
    }
}

impl AdminTunnel {
    /// Creates a tunnel that uses the given client URLs. No connection is opened yet.
    ///
    /// # Errors
    /// Fails if `urls` is empty, or if a certificate or key file cannot be loaded. The message
    /// includes the path of the file.
    pub fn new(urls: Vec<ClientUrl>, credentials: Credentials) -> Result<Self, String> {
        if urls.is_empty() {
            return Err("at least one client URL is required".into());
        }
        let tls =
            credentials.tls(urls.iter().any(|url| url.is_tls)).map_err(|why| why.to_string())?;
        let has_credentials = credentials.login.is_some()
            || credentials.certificate.is_some()
            || credentials.ca.is_some();
        let login = credentials.login.map(|(name, password)| AuthPasswordRequest {
            name,
            password,
            ..Default::default()
        });
        Ok(Self(Arc::new(Shared {
            urls,
            tls,
            local_servers: credentials.local_servers,
            login,
            has_credentials,
            is_for_diagnosis: credentials.is_for_diagnosis,
            tokens: Mutex::default(),
            members: Mutex::default(),
        })))
    }

    /// Returns the URLs that the tunnel was created with.
    #[must_use]
    pub fn urls(&self) -> &[ClientUrl] {
        &self.0.urls
    }

    /// Returns the known client URLs of an endpoint, in the order in which to try them. The
    /// endpoint can be a member address or the address of one of [`Self::urls`].
    #[must_use]
    pub fn urls_of(&self, endpoint: &Address) -> Vec<ClientUrl> {
        match self.given(endpoint) {
            Some(url) => vec![url.clone()],
            None => locked(&self.0.members).get(&endpoint.to_string()).cloned().unwrap_or_default(),
        }
    }

    /// Returns the address of the member that has a client URL at `endpoint`, or `None` if no such
    /// member is known.
    #[must_use]
    pub fn member_at(&self, endpoint: &Address) -> Option<Address> {
        let members = locked(&self.0.members);
        let has_endpoint =
            |urls: &[ClientUrl]| urls.iter().any(|url| url.address.is_same_address(endpoint));
        let (address, _) = members.iter().find(|(_, urls)| has_endpoint(urls))?;
        address.parse().ok()
    }

    /// Starts to download a snapshot from the server at `url`.
    ///
    /// The snapshot contains every write that was acknowledged before this call. The request
    /// requires a leader, so a partitioned server cannot respond with its stale local state.
    ///
    /// # Errors
    /// Fails if the server is unreachable, has no leader, or rejects the request.
    pub async fn snapshot(&self, url: &ClientUrl) -> Result<SnapshotDownload, DialError> {
        let direct = self.open(url).await?;
        let metadata = Metadata { token: direct.token(), needs_leader: true, is_diagnosis: false };
        let parts =
            direct.channel.begin(Method::Snapshot, &(), metadata).await.map_err(dial_error)?;
        Ok(SnapshotDownload { parts, _connection: direct })
    }

    /// Returns the user-supplied URL that has this address, if there is one.
    fn given(&self, endpoint: &Address) -> Option<&ClientUrl> {
        self.0.urls.iter().find(|url| url.address == *endpoint)
    }

    /// Connects to a URL, asks the server for its member address, and records the URL as the
    /// preferred one for that member.
    async fn open(&self, url: &ClientUrl) -> Result<Direct, DialError> {
        let Shared { tls, local_servers, .. } = &*self.0;
        let channel = Channel::open(url, tls, local_servers.as_ref()).await.map_err(dial_error)?;
        let server = ConnectResponse::default();
        let mut direct = Direct { tunnel: self.clone(), url: url.clone(), channel, server };
        direct.server = direct.call(Method::Connect, &()).await?;
        let mut members = locked(&self.0.members);
        let urls = members.entry(direct.server.address.clone()).or_default();
        urls.retain(|known| known != url);
        urls.insert(0, url.clone());
        Ok(direct)
    }

    /// Connects to the member with the given member address. Falls back to an [`Indirect`]
    /// connection if no known client URL reaches that member in time.
    async fn open_member(&self, address: &Address) -> Result<Arc<dyn TunnelConnection>, DialError> {
        let began = Instant::now();
        let mut direct = pin!(self.open_direct(address));
        let unreachable = match timeout(DIRECT_WAIT, &mut direct).await {
            Ok(Ok(direct)) => return Ok(Arc::new(direct)),
            Ok(Err(unreachable)) => unreachable,
            // A member that cannot catch up delays its connections. The link may also just be slow.
            Err(_) => tokio::select! {
                Ok(indirect) = self.open_indirect(address) => return Ok(Arc::new(indirect)),
                direct = direct => match direct {
                    Ok(direct) => return Ok(Arc::new(direct)),
                    Err(unreachable) => unreachable,
                },
            },
        };
        let indirect = self.open_indirect(address);
        let indirect = match &unreachable {
            // The member has said what is wrong with it. Do not lose that to the client's timeout
            // while waiting for details from a member that has no leader.
            Some(DialError::Failed(why)) if names_a_problem(why) => {
                let left = DIRECT_WAIT + DETAILS_WAIT - began.elapsed().min(DIRECT_WAIT);
                timeout(left, indirect).await.unwrap_or(Err(DialError::Failed(why.clone())))
            }
            _ => indirect.await,
        };
        // If both ways fail, prefer to report why the direct connection failed.
        Ok(Arc::new(indirect.map_err(|error| unreachable.unwrap_or(error))?))
    }

    /// Connects to one of the member's own URLs. The error is that of the last URL, if it had one.
    async fn open_direct(&self, address: &Address) -> Result<Direct, Option<DialError>> {
        let mut unreachable = None;
        for url in self.urls_of(address) {
            match self.open(&url).await {
                Ok(direct) if direct.server.address == address.to_string() => return Ok(direct),
                // The connection failed or reached a different server. The latter can happen if the
                // advertised URL belongs to a load balancer, or if a remote member advertises
                // `localhost`.
                other => unreachable = other.err(),
            }
        }
        Err(unreachable)
    }

    async fn open_indirect(&self, address: &Address) -> Result<Indirect, DialError> {
        let attempts = self.0.urls.iter().map(|url| Box::pin(self.open(url)));
        let (member, _) = select_ok(attempts).await?;
        let indirect =
            Indirect { member, request: MemberStatusRequest { address: address.to_string() } };
        indirect.status().await.map(|_| indirect)
    }

    /// Records the client URLs of all members if `reply` is a status report.
    fn learn_urls(&self, reply: &[u8]) {
        let Some(Frame::Reply { reply: Reply { answer: Answer::Report(report), .. }, .. }) =
            Frame::from_bytes(reply)
        else {
            return;
        };
        // If the user supplied only `https` URLs, never send the credentials over plain HTTP.
        let allows_plaintext = self.0.urls.iter().any(|url| !url.is_tls);
        let mut members = locked(&self.0.members);
        for member in report.status.members {
            let known = members.entry(member.address).or_default();
            let published = member.data.get(MEMBER_CLIENT_URLS).map_or("", String::as_str);
            for url in published.split(',').filter_map(|url| url.parse::<ClientUrl>().ok()) {
                if (url.is_tls || allows_plaintext) && !known.contains(&url) {
                    known.push(url);
                }
            }
        }
    }
}

impl Tunnel for AdminTunnel {
    fn connect(&self, endpoint: Address) -> TunnelFuture<'_, Arc<dyn TunnelConnection>> {
        Box::pin(async move {
            let opened = match self.given(&endpoint) {
                Some(url) => self.open(url).await.map(|direct| Arc::new(direct) as _),
                None => self.open_member(&endpoint).await,
            };
            opened.map_err(|error| match error {
                // `NoTunnel` would let the client retry the address as a peer port. Prevent that,
                // because the peer port would ignore the user's credentials.
                DialError::NoTunnel(why) if self.0.has_credentials => DialError::Failed(why),
                error => error,
            })
        })
    }
}

impl Direct {
    /// Makes a call. If the server rejects the token, authenticates again and retries once.
    ///
    /// The retry is safe because the server checks the token before it executes the call.
    async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, DialError> {
        // Authenticate first. Without a token, the server would identify the user by the client
        // certificate instead of the supplied user name.
        if method == Method::Connect && self.token().is_empty() {
            self.log_in().await?;
        }
        match self.call_once(method, request).await {
            Err(error) if has_code(&error, Code::Unauthenticated) => {
                self.log_in().await?;
                self.call_once(method, request).await.map_err(dial_error)
            }
            result => result.map_err(dial_error),
        }
    }

    async fn call_once<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Failure> {
        let is_diagnosis = self.tunnel.0.is_for_diagnosis;
        let needs_leader = method == Method::Authenticate && !is_diagnosis;
        let metadata = Metadata { token: self.token(), needs_leader, is_diagnosis };
        self.channel.call(method, request, metadata).await
    }

    /// Returns the token from this server, or else the newest one. It is empty before the first login.
    fn token(&self) -> String {
        let tokens = locked(&self.tunnel.0.tokens);
        let found = tokens.iter().find(|(url, _)| *url == self.url).or(tokens.first());
        found.map(|(_, token)| token.clone()).unwrap_or_default()
    }

    /// Exchanges the user name and password for a new token. Does nothing if the user supplied no
    /// password.
    async fn log_in(&self) -> Result<(), DialError> {
        let Some(login) = &self.tunnel.0.login else { return Ok(()) };
        match self.call_once(Method::Authenticate, login).await {
            Ok(AuthenticateResponse { token, .. }) => {
                let mut tokens = locked(&self.tunnel.0.tokens);
                tokens.retain(|(url, _)| *url != self.url);
                tokens.insert(0, (self.url.clone(), token));
            }
            // Authentication is disabled on this cluster.
            Err(error) if has_code(&error, Code::FailedPrecondition) => {}
            Err(error)
                if has_code(&error, Code::Unavailable) && !self.tunnel.0.is_for_diagnosis =>
            {
                if let DialError::Failed(why) = dial_error(error)
                    && names_a_problem(&why)
                {
                    return Err(DialError::Failed(why));
                }
                let why = "the server is running, but password authentication requires a voting \
                           member that has a leader";
                return Err(DialError::failed(why));
            }
            Err(error) => return Err(dial_error(error)),
        }
        Ok(())
    }
}

impl TunnelConnection for Direct {
    fn cluster(&self) -> Option<u128> {
        self.server.cluster[..].try_into().ok().map(u128::from_be_bytes)
    }

    fn send(&self, secret: u128, frame: Bytes) -> TunnelFuture<'_, Bytes> {
        Box::pin(async move {
            let request = SendRequest { secret: secret.to_be_bytes().to_vec().into(), frame };
            let SendResponse { frame } = self.call(Method::Send, &request).await?;
            self.tunnel.learn_urls(&frame);
            Ok(frame)
        })
    }

    fn ping(&self) -> TunnelFuture<'_, ()> {
        Box::pin(self.call(Method::Connect, &()))
    }
}

impl Indirect {
    async fn status(&self) -> Result<Bytes, DialError> {
        let SendResponse { frame } = self.member.call(Method::MemberStatus, &self.request).await?;
        self.member.tunnel.learn_urls(&frame);
        Ok(frame)
    }
}

impl TunnelConnection for Indirect {
    fn cluster(&self) -> Option<u128> {
        None
    }

    fn send(&self, _: u128, request: Bytes) -> TunnelFuture<'_, Bytes> {
        Box::pin(async move {
            if let Some(Frame::Request { request: Request::Report(_), .. }) =
                Frame::from_bytes(&request)
            {
                return self.status().await;
            }
            let what = format!(
                "no known client URL reaches the member {}; add its client URL to the endpoints",
                self.request.address
            );
            Err(DialError::Denied(Reason::Invalid(what)))
        })
    }

    fn ping(&self) -> TunnelFuture<'_, ()> {
        self.member.ping()
    }
}

/// Returns `true` if the server has said that it lacks more than a leader.
fn names_a_problem(error: &NoAnswer) -> bool {
    matches!(error.absence, Absence::OutOfService(kind) if kind != ProblemKind::NoLeader)
}

fn has_code(error: &Failure, code: Code) -> bool {
    error.downcast_ref::<CallError>().is_some_and(|error| error.code == code as u8)
}

/// Classifies an error as either a rejection (`Denied`), which is not worth retrying, or a failure
/// that may be temporary.
fn dial_error(error: Failure) -> DialError {
    let Some(CallError { text, reason, problem, .. }) = error.downcast_ref() else {
        return transport_error(&error);
    };
    let what = reason.as_ref().unwrap_or(text).clone();
    let is = |code| has_code(&error, code);
    if is(Code::Unimplemented) {
        let why = "the server is etcd, or the address serves only metrics";
        DialError::Denied(Reason::Invalid(why.into()))
    } else if text.ends_with("request is too large") || text.contains("message larger than max") {
        // Match on the message, because etcd uses the same status codes for missing credentials and
        // for an overloaded server.
        DialError::Denied(Reason::Invalid(what))
    } else if is(Code::PermissionDenied) || is(Code::Unauthenticated) || is(Code::InvalidArgument) {
        DialError::Denied(Reason::denied(what))
    } else {
        let absence = problem.map_or(Absence::Silent, Absence::OutOfService);
        DialError::Failed(NoAnswer { absence, what })
    }
}

/// Classifies an error that is not a gRPC status. Errors that suggest a different protocol on the
/// port become `NoTunnel`.
fn transport_error(error: &Failure) -> DialError {
    let io_error = match error.downcast_ref::<h2::Error>() {
        Some(http2_error) => http2_error.get_io(),
        None => error.downcast_ref::<io::Error>(),
    };
    let no_tunnel = |absence| {
        let what = format!("{error}; check the scheme, the port, and the client certificate");
        DialError::NoTunnel(NoAnswer { absence, what })
    };
    let Some(io_error) = io_error else { return no_tunnel(Absence::Silent) };
    match io_error.kind() {
        // All TLS errors are reported as `InvalidData`.
        ErrorKind::InvalidData => {
            let cause = match io_error.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(_)) => Denial::UntrustedServer,
                _ => Denial::Permission,
            };
            let what = format!("the TLS handshake failed: {error}");
            DialError::Denied(Reason::Denied { what, cause })
        }
        ErrorKind::PermissionDenied => DialError::Denied(Reason::denied(error.to_string())),
        ErrorKind::ConnectionRefused => io::Error::from(ErrorKind::ConnectionRefused).into(),
        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof => {
            no_tunnel(Absence::Closed)
        }
        _ => DialError::failed(error.to_string()),
    }
}
