//! A gRPC connection to one member of a source.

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

/// Time limit for a connection, and for a short call.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Texts of the errors after which a new login helps.
const LOGIN_ERRORS: [&str; 3] = ["invalid auth token", "user name is empty", "auth store is old"];

/// Beginning of the text of a timeout.
pub(super) const NO_ANSWER: &str = "no answer within";

/// Text of the error of a call that needs a login, on a connection without one.
pub(super) const NEEDS_LOGIN: &str = "it needs a login";

pub(super) struct Connection {
    url: ClientUrl,
    channel: Channel,
    login: Option<AuthPasswordRequest>,
    token: RefCell<String>,
    pub(super) proxies: Vec<String>,
    pub(super) member: Option<(Node<Store>, PathBuf)>,
}

/// The responses of a call.
pub(super) struct Responses {
    url: ClientUrl,
    messages: Messages,
}

/// Returns `true` if an error of the source has this text of etcd.
pub(super) fn error_contains(error: &Error, text: &str) -> bool {
    matches!(error, Error::Source(why) if why.contains(text))
}

fn failed(url: &ClientUrl, why: impl Display) -> Error {
    Error::Source(format!("{url}: {why}"))
}

impl SourceConfig {
    /// Checks that the files can be used.
    ///
    /// # Errors
    /// The reason, with the name of the file.
    pub fn check(&self) -> Result<(), String> {
        let tls = self.urls.iter().any(|url| url.is_tls).then(|| self.tls()).transpose();
        tls.and_then(|_| self.login()).map(drop).map_err(|why| why.to_string())
    }

    fn login(&self) -> Result<Option<AuthPasswordRequest>, Failure> {
        let Some((name, file)) = self.login.clone() else { return Ok(None) };
        let password = fs::read_to_string(&file).map_err(in_file(&file))?;
        let password = password.trim_end_matches(['\r', '\n']).into();
        Ok(Some(AuthPasswordRequest { name, password, ..Default::default() }))
    }

    /// Returns the issuers of the source's certificates.
    pub(super) fn issuers(&self) -> Result<Vec<CertificateDer<'static>>, Failure> {
        let ca = self.ca.as_deref().ok_or("https needs the issuer's certificate in --source-ca")?;
        certificates(ca)
    }

    fn tls(&self) -> Result<TlsConnector, Failure> {
        Ok(Arc::new(client_config(self.issuers()?, self.certificate.as_ref())?).into())
    }
}

impl Connection {
    pub(super) async fn open(
        config: &SourceConfig,
        url: &ClientUrl,
        member: Option<(Node<Store>, PathBuf)>,
    ) -> Result<Self, Error> {
        let open = async {
            let begun = Self::with_channel(Channel::open(url, || config.tls()).await?, url);
            Ok(Self { login: config.login()?, proxies: config.proxies.clone(), member, ..begun })
        };
        let connection = within(url, TIMEOUT, open).await?;
        connection.log_in().await.map(|()| connection)
    }

    /// Begins a connection without a login on a stream.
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
        // A member that is cut off would otherwise keep a watch open without events.
        Metadata {
            user_agent: "raft-standby",
            token: self.token.borrow().clone(),
            needs_leader: true,
        }
    }

    async fn log_in(&self) -> Result<(), Error> {
        let Some(login) = &self.login else { return Ok(()) };
        self.token.take();
        match self.call_once(Method::Authenticate, login, TIMEOUT).await {
            Err(error) if error_contains(&error, "authentication is not enabled") => {}
            response => {
                *self.token.borrow_mut() = response.map(|it: AuthenticateResponse| it.token)?
            }
        }
        Ok(())
    }

    /// Makes a short call.
    pub(super) async fn call<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
    ) -> Result<R, Error> {
        self.call_within(method, request, TIMEOUT).await
    }

    /// Makes a call. A token may end at any time, so it logs in again if necessary.
    pub(super) async fn call_within<R: Message + Default>(
        &self,
        method: Method,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Error> {
        match self.call_once(method, request, limit).await {
            Err(error) if LOGIN_ERRORS.iter().any(|text| error_contains(&error, text)) => {
                if self.login.is_none() {
                    let how = "give --source-user and --source-password-file, or their variables";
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

    /// Begins a call with many responses. `limit` is for its headers.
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

pub(super) async fn within<T>(
    url: &ClientUrl,
    limit: Duration,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Error> {
    let late = |_| Err(format!("{NO_ANSWER} {} s", limit.as_secs()).into());
    timeout(limit, work).await.unwrap_or_else(late).map_err(|why| failed(url, why))
}

impl Responses {
    /// Returns the next response, or `None` at the end. Nothing is lost if this is cancelled.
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
