//! A gRPC connection to one member of the source (the cluster being migrated). It adds
//! authentication and timeouts to the plain gRPC channel.

use std::cell::RefCell;
use std::fmt::Display;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftwright::Node;
use raftwright_etcd::Method;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{Channel, Failure, Messages, Metadata, Stream};
use raftwright_etcd::client::tls::{certificates, client_config, in_file};
use raftwright_etcd::messages::{AuthPasswordRequest, AuthenticateResponse};
use raftwright_store::Store;
use rustls::pki_types::CertificateDer;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::SourceConfig;
use crate::Error;

/// Timeout for connecting and for cheap requests.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Parts of etcd's error messages for a missing or outdated token. Authenticating again fixes these
/// errors.
const LOGIN_ERRORS: [&str; 3] = ["invalid auth token", "user name is empty", "auth store is old"];

/// The start of the error message for a timeout.
pub(super) const NO_ANSWER: &str = "no response within";

/// Part of the error message for a request that requires authentication when no password is
/// configured.
pub(super) const NEEDS_LOGIN: &str = "the source requires authentication";

/// A connection to one member of the source. `calls.rs` implements [`crate::Source`] for it.
pub(super) struct Connection {
    url: ClientUrl,
    channel: Channel,
    login: Option<AuthPasswordRequest>,
    /// The current authentication token, or an empty string if there is none.
    token: RefCell<String>,
    /// See [`SourceConfig::proxies`].
    pub(super) proxies: Vec<String>,
    /// The local node and the directory for snapshot downloads, if this process is a server of the
    /// standby.
    pub(super) member: Option<(Node<Store>, PathBuf)>,
}

/// The responses of a streaming call.
pub(super) struct Responses {
    url: ClientUrl,
    messages: Messages,
}

/// Returns `true` if `error` is an [`Error::Source`] whose message contains `text`.
pub(super) fn error_contains(error: &Error, text: &str) -> bool {
    matches!(error, Error::Source(why) if why.contains(text))
}

fn failed(url: &ClientUrl, why: impl Display) -> Error {
    Error::Source(format!("{url}: {why}"))
}

impl SourceConfig {
    /// Checks that the configured certificate, key and password files can be loaded.
    ///
    /// # Errors
    /// Returns a message that includes the path of the file.
    pub fn check(&self) -> Result<(), String> {
        if self.urls.iter().any(|url| url.is_tls) {
            self.tls().map_err(|why| why.to_string())?;
        }
        self.login().map_err(|why| why.to_string())?;
        Ok(())
    }

    /// Reads the password file and builds the authentication request. Returns `None` if no user is
    /// configured.
    fn login(&self) -> Result<Option<AuthPasswordRequest>, Failure> {
        let Some((name, file)) = self.login.clone() else { return Ok(None) };
        let password = fs::read_to_string(&file).map_err(in_file(&file))?;
        let password = password.trim_end_matches(['\r', '\n']).into();
        Ok(Some(AuthPasswordRequest { name, password, ..Default::default() }))
    }

    /// Reads the CA certificates that verify the source.
    pub(super) fn issuers(&self) -> Result<Vec<CertificateDer<'static>>, Failure> {
        let ca =
            self.ca.as_deref().ok_or("an https URL requires a CA certificate in --source-ca")?;
        certificates(ca)
    }

    fn tls(&self) -> Result<TlsConnector, Failure> {
        Ok(Arc::new(client_config(self.issuers()?, self.certificate.as_ref())?).into())
    }
}

impl Connection {
    /// Connects to a URL, and authenticates if a user is configured.
    pub(super) async fn open(
        config: &SourceConfig,
        url: &ClientUrl,
        member: Option<(Node<Store>, PathBuf)>,
    ) -> Result<Self, Error> {
        let open = async {
            let base = Self::with_channel(Channel::open(url, || config.tls()).await?, url);
            Ok(Self { login: config.login()?, proxies: config.proxies.clone(), member, ..base })
        };
        let connection = within(url, TIMEOUT, open).await?;
        connection.log_in().await?;
        Ok(connection)
    }

    /// Starts a connection on an existing stream, without authenticating.
    pub(super) async fn on(stream: impl Stream, url: &ClientUrl) -> Result<Self, Failure> {
        Ok(Self::with_channel(Channel::on(stream, url).await?, url))
    }

    fn with_channel(channel: Channel, url: &ClientUrl) -> Self {
        Self {
            url: url.clone(),
            channel,
            login: None,
            token: RefCell::default(),
            proxies: Vec::new(),
            member: None,
        }
    }

    fn metadata(&self) -> Metadata {
        // Require a leader. Otherwise a partitioned member would keep a watch open without ever
        // sending events.
        Metadata {
            user_agent: "raft-standby",
            token: self.token.borrow().clone(),
            needs_leader: true,
        }
    }

    /// Obtains a new token. Does nothing if no user is configured.
    async fn log_in(&self) -> Result<(), Error> {
        let Some(login) = &self.login else { return Ok(()) };
        self.token.take();
        match self.call_once(Method::Authenticate, login, TIMEOUT).await {
            Ok(AuthenticateResponse { token, .. }) => *self.token.borrow_mut() = token,
            Err(error) if error_contains(&error, "authentication is not enabled") => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Makes a unary call with the default timeout.
    pub(super) async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Error> {
        self.call_within(method, request, TIMEOUT).await
    }

    /// Makes a unary call with the timeout `limit`. A token can expire at any time, so if the token
    /// is rejected, authenticates again and retries once.
    pub(super) async fn call_within<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Error> {
        match self.call_once(method, request, limit).await {
            Err(error) if LOGIN_ERRORS.iter().any(|text| error_contains(&error, text)) => {
                if self.login.is_none() {
                    let how = "pass --source-user and --source-password-file, or set their \
                               environment variables";
                    return Err(failed(&self.url, format!("{NEEDS_LOGIN}: {how}")));
                }
                self.log_in().await?;
                self.call_once(method, request, limit).await
            }
            result => result,
        }
    }

    async fn call_once<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Error> {
        let call = self.channel.call(method, request, self.metadata());
        within(&self.url, limit, call).await
    }

    /// Starts a streaming call. The timeout `limit` applies only to receiving the response headers.
    pub(super) async fn stream(
        &self,
        method: Method,
        request: &impl Message,
        limit: Duration,
    ) -> Result<Responses, Error> {
        let begin = self.channel.begin(method, request, self.metadata());
        Ok(Responses { url: self.url.clone(), messages: within(&self.url, limit, begin).await? })
    }
}

/// Runs `work` with the timeout `limit`. Any failure becomes an [`Error::Source`] that includes the
/// URL.
pub(super) async fn within<T>(
    url: &ClientUrl,
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Error> {
    match timeout(limit, work).await {
        Ok(result) => result.map_err(|why| failed(url, why)),
        Err(_) => Err(failed(url, format!("{NO_ANSWER} {} s", limit.as_secs()))),
    }
}

impl Responses {
    /// Returns the next response, or `None` at the end of the stream.
    ///
    /// This method is cancel safe: if the future is dropped, no data is lost.
    pub(super) async fn next<R: Message + Default>(
        &mut self,
        limit: Duration,
    ) -> Result<Option<R>, Error> {
        within(&self.url, limit, self.messages.read()).await
    }

    pub(super) fn failed(&self, why: impl Display) -> Error {
        failed(&self.url, why)
    }
}
