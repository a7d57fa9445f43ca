//! The way of `raft` through client URLs, to the service Admin.
//!
//! Commands name a server either by one of the given URLs, or by its address among the members. Each status that passes
//! tells which client URLs belong to such an address.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select_ok;
use prost::Message;
use raftwright::frontend::{DialError, Tunnel, TunnelConnection, TunnelFuture};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Address, Answer, Reason, Reply, Request};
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
use crate::status::Code;
use crate::{MEMBER_CLIENT_URLS, locked};

/// Time limit for each part of a snapshot. Before the first, the server goes through all its records.
const PART_TIMEOUT: Duration = Duration::from_secs(60);

/// The credentials that `etcdctl` takes.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Credentials")]
pub struct Credentials {
    /// Certificates of the issuers of the servers' certificates (PEM); by default those of the system.
    pub ca: Option<PathBuf>,
    /// Accepts any certificate of a server.
    pub skips_verification: bool,
    /// Files with a client certificate and its key (PEM).
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Name and password of a user.
    pub login: Option<(String, String)>,
}

/// A [`Tunnel`] through client URLs. Its clones share their login, and what they know of the members.
#[derive(Clone, derive_more::Debug)]
#[debug("AdminTunnel")]
pub struct AdminTunnel(Arc<Shared>);

struct Shared {
    urls: Vec<ClientUrl>,
    tls: TlsConnector,
    login: Option<AuthPasswordRequest>,
    /// The user has chosen who to be, or whom to trust.
    has_credentials: bool,
    /// Valid at all members.
    token: Mutex<String>,
    /// Client URLs by the address of their member, the one that is known to work first.
    members: Mutex<BTreeMap<String, Vec<ClientUrl>>>,
}

/// A connection to the server itself.
struct Direct {
    tunnel: AdminTunnel,
    channel: Channel,
    server: ConnectResponse,
}

/// A connection to a member that asks another server for its status.
struct Indirect {
    member: Direct,
    request: MemberStatusRequest,
}

/// A snapshot in etcd's format, which a server is sending.
#[derive(derive_more::Debug)]
#[debug("SnapshotDownload")]
pub struct SnapshotDownload {
    parts: Messages,
    _connection: Direct,
}

impl SnapshotDownload {
    /// Returns the next part of the file, or `None` if it is complete. The first part has its revision.
    ///
    /// # Errors
    /// The server has no quorum, denies the call, or sends nothing for a minute. The file is incomplete.
    pub async fn next_part(&mut self) -> Result<Option<SnapshotResponse>, DialError> {
        let late = |_| DialError::Failed("the server has sent nothing for a minute".into());
        timeout(PART_TIMEOUT, self.parts.read()).await.map_err(late)?.map_err(dial_error)
    }
}

impl Credentials {
    fn tls(&self, is_used: bool) -> Result<TlsConnector, Failure> {
        let issuers = match &self.ca {
            Some(file) => certificates(file)?,
            None if is_used => rustls_native_certs::load_native_certs().certs,
            None => Vec::new(),
        };
        let mut config = client_config(issuers, self.certificate.as_ref())?;
        if self.skips_verification {
            accept_any_server(&mut config, Box::new(|_, _, _| {}));
        }
        Ok(Arc::new(config).into())
    }
}

impl AdminTunnel {
    /// Creates a tunnel through these URLs. It connects to nobody yet.
    ///
    /// # Errors
    /// There is no URL, or a file cannot be used. The text names it.
    pub fn new(urls: Vec<ClientUrl>, credentials: Credentials) -> Result<Self, String> {
        if urls.is_empty() {
            return Err("there is no client URL".into());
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
            login,
            has_credentials,
            token: Mutex::default(),
            members: Mutex::default(),
        })))
    }

    /// Returns the given URLs.
    #[must_use]
    pub fn urls(&self) -> &[ClientUrl] {
        &self.0.urls
    }

    /// Returns the URLs that an endpoint stands for, as far as they are known, the best first.
    #[must_use]
    pub fn urls_of(&self, endpoint: &Address) -> Vec<ClientUrl> {
        match self.given(endpoint) {
            Some(url) => vec![url.clone()],
            None => locked(&self.0.members).get(&endpoint.to_string()).cloned().unwrap_or_default(),
        }
    }

    /// Returns the address of the member that has this address for clients, if that is known.
    #[must_use]
    pub fn member_at(&self, endpoint: &Address) -> Option<Address> {
        let members = locked(&self.0.members);
        let has_it =
            |urls: &[ClientUrl]| urls.iter().any(|url| url.address.is_same_address(endpoint));
        members.iter().find(|(_, urls)| has_it(urls))?.0.parse().ok()
    }

    /// Asks the server at a URL for a snapshot with all writes that were acknowledged before. The call requires a leader,
    /// so the server never answers from its own state alone.
    ///
    /// # Errors
    /// The server cannot be reached, has no leader, or denies the call.
    pub async fn snapshot(&self, url: &ClientUrl) -> Result<SnapshotDownload, DialError> {
        let direct = self.open(url).await?;
        let token = locked(&self.0.token).clone();
        let metadata = Metadata { user_agent: "raft", token, needs_leader: true };
        let parts =
            direct.channel.begin(Method::Snapshot, &(), metadata).await.map_err(dial_error)?;
        Ok(SnapshotDownload { parts, _connection: direct })
    }

    fn given(&self, endpoint: &Address) -> Option<&ClientUrl> {
        self.0.urls.iter().find(|url| url.address == *endpoint)
    }

    async fn open(&self, url: &ClientUrl) -> Result<Direct, DialError> {
        let channel = Channel::open(url, || Ok(self.0.tls.clone())).await.map_err(dial_error)?;
        let mut direct =
            Direct { tunnel: self.clone(), channel, server: ConnectResponse::default() };
        direct.server = direct.call(Method::Connect, &()).await?;
        let mut members = locked(&self.0.members);
        let urls = members.entry(direct.server.address.clone()).or_default();
        urls.retain(|known| known != url);
        urls.insert(0, url.clone());
        Ok(direct)
    }

    /// Connects to the server that members know by this address.
    async fn open_member(&self, address: &Address) -> Result<Arc<dyn TunnelConnection>, DialError> {
        let mut unreachable = None;
        for url in self.urls_of(address) {
            match self.open(&url).await {
                Ok(direct) if direct.server.address == address.to_string() => {
                    return Ok(Arc::new(direct));
                }
                // A published URL may be that of a load balancer, or `localhost` of another machine.
                other => unreachable = other.err(),
            }
        }
        let indirect = async {
            let attempts = self.0.urls.iter().map(|url| Box::pin(self.open(url)));
            let (member, _) = select_ok(attempts).await?;
            let indirect =
                Indirect { member, request: MemberStatusRequest { address: address.to_string() } };
            indirect.status().await.map(|_| indirect)
        };
        Ok(Arc::new(indirect.await.map_err(|error| unreachable.unwrap_or(error))?))
    }

    /// Notes the client URLs of the members, if a reply is a status.
    fn learn_urls(&self, reply: &[u8]) {
        let Some(Frame::Reply { reply: Reply { answer: Answer::Report(report), .. }, .. }) =
            Frame::from_bytes(reply)
        else {
            return;
        };
        // Whoever has named only https does not want the login to travel without it.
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
                // The port of the members would ignore the credentials, so the client must not try it.
                DialError::NoTunnel(why) if self.0.has_credentials => DialError::Failed(why),
                error => error,
            })
        })
    }
}

impl Direct {
    /// Makes a call. A server refuses a missing or an old token before the call begins, so it can be repeated.
    async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, DialError> {
        // Without a token, the server would take the user of the client certificate.
        if method == Method::Connect && locked(&self.tunnel.0.token).is_empty() {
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
        let token = locked(&self.tunnel.0.token).clone();
        let metadata =
            Metadata { user_agent: "raft", token, needs_leader: method == Method::Authenticate };
        self.channel.call(method, request, metadata).await
    }

    async fn log_in(&self) -> Result<(), DialError> {
        let Some(login) = &self.tunnel.0.login else { return Ok(()) };
        match self.call_once(Method::Authenticate, login).await {
            Ok(AuthenticateResponse { token, .. }) => *locked(&self.tunnel.0.token) = token,
            // The cluster requires no logins.
            Err(error) if has_code(&error, Code::FailedPrecondition) => {}
            Err(error) if has_code(&error, Code::Unavailable) => {
                let why = "it runs, but a login with a password needs a voter that has a leader";
                return Err(DialError::Failed(why.into()));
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
                "no known client URL leads to {}; add one to the endpoints",
                self.request.address
            );
            Err(DialError::Denied(Reason::Invalid(what)))
        })
    }

    fn ping(&self) -> TunnelFuture<'_, ()> {
        self.member.ping()
    }
}

fn has_code(error: &Failure, code: Code) -> bool {
    error.downcast_ref::<CallError>().is_some_and(|error| error.code == code as u8)
}

/// Tells a refusal, which another attempt would meet again, from a failure.
fn dial_error(error: Failure) -> DialError {
    let Some(CallError { text, reason, .. }) = error.downcast_ref() else {
        return transport_error(&error);
    };
    let what = reason.as_ref().unwrap_or(text).clone();
    let is = |code| has_code(&error, code);
    if is(Code::Unimplemented) {
        DialError::Denied(Reason::Invalid("it is etcd, or an address for metrics".into()))
    } else if text.ends_with("request is too large") || text.contains("message larger than max") {
        // etcd's codes for these are also those for a missing login and for a busy server.
        DialError::Denied(Reason::Invalid(what))
    } else if is(Code::PermissionDenied) || is(Code::Unauthenticated) || is(Code::InvalidArgument) {
        DialError::Denied(Reason::Denied { what })
    } else {
        DialError::Failed(what)
    }
}

fn transport_error(error: &Failure) -> DialError {
    let of_http2 = || error.downcast_ref::<h2::Error>()?.get_io();
    match error.downcast_ref::<io::Error>().or_else(of_http2).map(io::Error::kind) {
        // This is the kind of all errors of TLS.
        Some(ErrorKind::InvalidData) => DialError::Denied(Reason::Denied {
            what: format!("the TLS handshake has failed: {error}"),
        }),
        Some(ErrorKind::ConnectionRefused) => io::Error::from(ErrorKind::ConnectionRefused).into(),
        None
        | Some(ErrorKind::BrokenPipe | ErrorKind::ConnectionReset | ErrorKind::UnexpectedEof) => {
            DialError::NoTunnel(format!(
                "{error}; check the scheme, the port, and the client certificate"
            ))
        }
        Some(_) => DialError::Failed(error.to_string()),
    }
}
