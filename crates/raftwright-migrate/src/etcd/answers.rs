//! Checks whether the source (the cluster being migrated) is still alive. A forced promotion of the
//! standby is allowed only if the source no longer responds.
//!
//! Any TLS or gRPC response proves that the source is alive, even an error. An accepted TCP
//! connection does not, because the kernel also accepts connections for a frozen process, and for a
//! standby that has bound the source's address.

use std::io;

use futures_util::future::join_all;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{Failure, dial};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::connection::{Connection, TIMEOUT, within};
use super::handshake::{TlsObservation, observe_handshake};
use super::{Connector, SourceConfig};
use crate::{Error, Source};

/// The first bytes that an HTTP/2 client sends: the connection preface and an empty `SETTINGS`
/// frame.
const CLIENT_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The type of the `SETTINGS` frame, which is the first frame that an HTTP/2 server sends.
const SETTINGS: u8 = 4;

/// The response from one URL of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceAnswer {
    /// The address that responded, as `HOST:PORT`.
    pub address: String,
    /// The ID of the responding cluster, if a test read succeeded.
    pub cluster: Option<u64>,
    /// The error message, if the test read failed.
    pub error: Option<String>,
}

impl Connector {
    /// Probes all URLs of the source concurrently. Returns one entry for each URL that responded.
    pub async fn answers(&self) -> Vec<SourceAnswer> {
        let all = join_all(self.config.urls.iter().map(|url| self.answer_at(url))).await;
        all.into_iter().flatten().collect()
    }

    async fn answer_at(&self, url: &ClientUrl) -> Option<SourceAnswer> {
        find_scheme(url).await?;
        let read = async { Connection::open(&self.config, url, None).await?.revision().await };
        let (cluster, error) = match read.await {
            Ok((id, _)) => (Some(id), None),
            Err(Error::Source(why)) => (None, Some(why)),
            Err(other) => (None, Some(other.to_string())),
        };
        Some(SourceAnswer { address: url.authority(), cluster, error })
    }
}

/// Finds out whether the server at the URL's address speaks TLS or plain HTTP/2, starting with the
/// URL's own scheme. Returns the URL with the scheme that works, or `None` if neither does.
pub(super) async fn find_scheme(url: &ClientUrl) -> Option<ClientUrl> {
    let find = async {
        for is_tls in [url.is_tls, !url.is_tls] {
            let speaks = if is_tls { speaks_tls(url).await } else { speaks_http2(url).await };
            // If this scheme fails, the next one is tried.
            if speaks.unwrap_or(false) {
                return Ok(Some(ClientUrl { is_tls, ..url.clone() }));
            }
        }
        Ok(None)
    };
    // This is a probe, and an error means that nothing usable is listening.
    within(url, TIMEOUT, find).await.ok().flatten()
}

/// Returns `true` if the server responds in TLS, either with a certificate or by rejecting the
/// handshake.
async fn speaks_tls(url: &ClientUrl) -> Result<bool, Failure> {
    let mut observed = TlsObservation::default();
    // Use an empty configuration, because the configured certificate files may be the very reason
    // why the source seems unreachable.
    let config = SourceConfig::default();
    let failure =
        observe_handshake(&config, url.host(), dial(url).await?, &mut observed).await.err();
    // `InvalidMessage` means that the response was not TLS at all.
    let is_refusal = match failure.as_ref().and_then(tls_error) {
        None | Some(rustls::Error::InvalidMessage(_)) => false,
        Some(_) => true,
    };
    Ok(observed.issuer.is_some() || is_refusal)
}

/// Returns the TLS error that caused a failed handshake, if there is one.
fn tls_error(failure: &Failure) -> Option<&rustls::Error> {
    failure.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()
}

/// Returns `true` if the server responds to an unencrypted HTTP/2 preface with a `SETTINGS` frame.
async fn speaks_http2(url: &ClientUrl) -> Result<bool, Failure> {
    let mut stream = dial(url).await?;
    stream.write_all(CLIENT_PREFACE).await?;
    // A frame header consists of the length (3 bytes), type, flags and stream ID (4 bytes).
    let mut head = [0; 9];
    stream.read_exact(&mut head).await?;
    Ok(matches!(head, [_, _, _, SETTINGS, _, 0, 0, 0, 0]))
}
