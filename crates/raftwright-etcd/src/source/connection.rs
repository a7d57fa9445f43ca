//! A gRPC connection to one member of a source.

use std::cell::RefCell;
use std::error::Error as StdError;
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, Request};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{RecvStream, SendStream};
use prost::Message;
use raftwright::Node;
use raftwright_store::Store;
use raftwright_store::standby::Error;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::watch::SLICES_MAX;
use super::{SourceConfig, SourceUrl};
use crate::messages::{AuthPasswordRequest, AuthenticateResponse};

/// Time limit for a connection, and for a short call.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes that the source may send ahead on a stream. New events wait there while the standby fetches older ones.
const WINDOW_BYTES: u32 = 256 << 20;

/// Bytes before each message: a flag for compression, and the length.
const HEAD_BYTES: usize = 5;

/// Texts of the errors after which a new login helps.
const LOGIN_ERRORS: [&str; 3] = ["invalid auth token", "user name is empty", "auth store is old"];

/// Beginning of the text of a timeout.
pub(super) const NO_ANSWER: &str = "no answer within";

/// Text of the error of a call that needs a login, on a connection without one.
pub(super) const NEEDS_LOGIN: &str = "it needs a login";

/// Text of the error of a call that gets an error of HTTP.
pub(super) const NO_GRPC: &str = "is this a client URL?";

pub(super) type Failure = Box<dyn StdError>;

/// A plain or an encrypted stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

pub(super) struct Connection {
    url: SourceUrl,
    sender: SendRequest<Bytes>,
    login: Option<AuthPasswordRequest>,
    token: RefCell<String>,
    pub(super) proxies: Vec<String>,
    pub(super) member: Option<(Node<Store>, PathBuf)>,
    /// Runs the connection, until it is dropped.
    _task: JoinSet<()>,
}

/// The responses of a call.
pub(super) struct Responses {
    url: SourceUrl,
    body: RecvStream,
    buffer: BytesMut,
    _requests: SendStream<Bytes>,
}

/// Returns `true` if an error of the source has this text of etcd.
pub(super) fn says(error: &Error, text: &str) -> bool {
    matches!(error, Error::Source(why) if why.contains(text))
}

fn failed(url: &SourceUrl, why: impl Display) -> Error {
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
    pub(super) fn issuers(&self) -> Result<RootCertStore, Failure> {
        let mut issuers = RootCertStore::empty();
        let ca = self.ca.as_deref().ok_or("https needs the issuer's certificate in --source-ca")?;
        issuers.add_parsable_certificates(certificates(ca)?);
        Ok(issuers)
    }

    fn tls(&self) -> Result<TlsConnector, Failure> {
        Ok(Arc::new(self.tls_with(self.issuers()?)?).into())
    }

    pub(super) fn tls_with(&self, issuers: RootCertStore) -> Result<ClientConfig, Failure> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(issuers);
        let mut config = match &self.certificate {
            None => builder.with_no_client_auth(),
            Some((chain, file)) => {
                let key = PrivateKeyDer::from_pem_file(file).map_err(in_file(file))?;
                builder.with_client_auth_cert(certificates(chain)?, key).map_err(in_file(file))?
            }
        };
        config.alpn_protocols = vec![b"h2".into()];
        Ok(config)
    }
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Failure> {
    let all = CertificateDer::pem_file_iter(file).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let all = Some(all.map_err(in_file(file))?).filter(|all| !all.is_empty());
    all.ok_or_else(|| in_file(file)("it has no certificate in the format PEM"))
}

/// Opens a TCP connection to the address of a URL.
pub(super) async fn dial(url: &SourceUrl) -> Result<TcpStream, Failure> {
    let stream = TcpStream::connect((url.host(), url.address.port())).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn in_file<E: Display>(file: &Path) -> impl Fn(E) -> Failure {
    move |why| format!("{}: {why}", file.display()).into()
}

async fn start_http2(
    stream: impl Stream,
    task: &mut JoinSet<()>,
) -> Result<SendRequest<Bytes>, Failure> {
    let mut builder = h2::client::Builder::new();
    builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(3 * WINDOW_BYTES);
    // Events of a dropped watch still arrive. On a stream that `h2` has forgotten, they would count as an attack.
    builder.max_concurrent_reset_streams(16 * SLICES_MAX);
    let (sender, connection) = builder.handshake(stream).await?;
    // Each call gets the error, too.
    task.spawn(async { _ = connection.await });
    Ok(sender)
}

/// Returns the error in the headers or trailers of a response.
fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        None | Some("0") => Ok(()),
        Some(code) => Err(format!("{} (code {code})", text("grpc-message").unwrap_or("")).into()),
    }
}

impl Connection {
    pub(super) async fn open(
        config: &SourceConfig,
        url: &SourceUrl,
        member: Option<(Node<Store>, PathBuf)>,
    ) -> Result<Self, Error> {
        let open = async {
            let stream = dial(url).await?;
            let begun = if url.is_tls {
                let name = ServerName::try_from(url.host().to_owned())?;
                Self::on(config.tls()?.connect(name, stream).await?, url).await?
            } else {
                Self::on(stream, url).await?
            };
            Ok(Self { login: config.login()?, proxies: config.proxies.clone(), member, ..begun })
        };
        let connection = within(url, TIMEOUT, open).await?;
        connection.log_in().await.map(|()| connection)
    }

    /// Begins a connection without a login on a stream.
    pub(super) async fn on(stream: impl Stream, url: &SourceUrl) -> Result<Self, Failure> {
        let mut task = JoinSet::new();
        Ok(Self {
            url: url.clone(),
            sender: start_http2(stream, &mut task).await?,
            login: None,
            token: RefCell::default(),
            proxies: Vec::new(),
            member: None,
            _task: task,
        })
    }

    async fn log_in(&self) -> Result<(), Error> {
        let Some(login) = &self.login else { return Ok(()) };
        self.token.take();
        match self.call_once("Auth/Authenticate", login, TIMEOUT).await {
            Err(error) if says(&error, "authentication is not enabled") => {}
            response => {
                *self.token.borrow_mut() = response.map(|it: AuthenticateResponse| it.token)?
            }
        }
        Ok(())
    }

    /// Makes a short call.
    pub(super) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
    ) -> Result<R, Error> {
        self.call_within(method, request, TIMEOUT).await
    }

    /// Makes a call. A token may end at any time, so it logs in again if necessary.
    pub(super) async fn call_within<R: Message + Default>(
        &self,
        method: &str,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Error> {
        match self.call_once(method, request, limit).await {
            Err(error) if LOGIN_ERRORS.iter().any(|text| says(&error, text)) => {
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
        method: &str,
        request: &impl Message,
        limit: Duration,
    ) -> Result<R, Error> {
        let call = async {
            let mut responses = self.send(method, request).await?;
            let response = responses.read().await?;
            // To drop the call before its end would reset the stream.
            responses.read::<R>().await?;
            Ok(response.ok_or("the call has no response")?)
        };
        within(&self.url, limit, call).await
    }

    /// Begins a call with many responses. `limit` is for its headers.
    pub(super) async fn stream(
        &self,
        method: &str,
        request: &impl Message,
        limit: Duration,
    ) -> Result<Responses, Error> {
        within(&self.url, limit, self.send(method, request)).await
    }

    async fn send(&self, method: &str, request: &impl Message) -> Result<Responses, Failure> {
        let mut head = Request::post(format!("{}/etcdserverpb.{method}", self.url))
            .header("content-type", "application/grpc")
            .header("te", "trailers")
            .header("user-agent", "raft-standby")
            // A member that is cut off would otherwise keep a watch open without events.
            .header("hasleader", "true");
        if !self.token.borrow().is_empty() {
            head = head.header("token", &*self.token.borrow());
        }
        let mut message = vec![0];
        message.put_u32(request.encoded_len() as u32);
        request.encode(&mut message)?;
        let mut sender = self.sender.clone().ready().await?;
        let (response, mut requests) = sender.send_request(head.body(())?, false)?;
        // A call that was refused at once takes no request. Its response says why.
        let _sent = requests.send_data(message.into(), method != "Watch/Watch");
        let (head, body) = response.await?.into_parts();
        check_status(&head.headers)?;
        if !head.status.is_success() {
            return Err(format!("HTTP status {}; {NO_GRPC}", head.status).into());
        }
        Ok(Responses { url: self.url.clone(), body, buffer: BytesMut::new(), _requests: requests })
    }
}

pub(super) async fn within<T>(
    url: &SourceUrl,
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
        within(&self.url.clone(), limit, self.read()).await
    }

    pub(super) fn failed(&self, why: impl Display) -> Error {
        failed(&self.url, why)
    }

    async fn read<R: Message + Default>(&mut self) -> Result<Option<R>, Failure> {
        loop {
            let length = self.buffer.get(1..HEAD_BYTES).map(|mut head| head.get_u32() as usize);
            if let Some(length) = length.filter(|length| HEAD_BYTES + length <= self.buffer.len()) {
                self.buffer.advance(HEAD_BYTES);
                return Ok(Some(R::decode(self.buffer.split_to(length).freeze())?));
            }
            let Some(data) = self.body.data().await.transpose()? else {
                self.body.trailers().await?.iter().try_for_each(check_status)?;
                return Ok(None);
            };
            self.body.flow_control().release_capacity(data.len())?;
            self.buffer.extend_from_slice(&data);
        }
    }
}
