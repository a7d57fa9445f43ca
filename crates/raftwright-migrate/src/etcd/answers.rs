//! Finds out if a source is alive. Any answer in TLS or gRPC proves that, whatever it says. An accepted connection does
//! not: the system accepts those of a frozen process, and so does a standby that holds the address.

use std::io;

use futures_util::future::join_all;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{Failure, dial};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::connection::{Connection, TIMEOUT, within};
use super::handshake::{TlsObservation, shake_hands};
use super::{Connector, SourceConfig};
use crate::{Error, Source};

/// What a client of HTTP/2 sends first: the preface, and a frame without settings.
const GREETING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Type of the frame with which a server of HTTP/2 begins.
const SETTINGS: u8 = 4;

/// An answer at a URL of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceAnswer {
    /// `HOST:PORT`.
    pub address: String,
    /// Id of the cluster that has answered a read.
    pub cluster: Option<u64>,
    /// Reason why that read has failed.
    pub error: Option<String>,
}

impl Connector {
    /// Tries all URLs at once, and returns the answers.
    pub async fn answers(&self) -> Vec<SourceAnswer> {
        let all = join_all(self.config.urls.iter().map(|url| self.answer_at(url))).await;
        all.into_iter().flatten().collect()
    }

    async fn answer_at(&self, url: &ClientUrl) -> Option<SourceAnswer> {
        find_scheme(url).await?;
        let read = async { Connection::open(&self.config, url, None).await?.revision().await };
        let read = read.await;
        let cluster = read.as_ref().ok().map(|(id, _)| *id);
        let error = read.err().map(|error| match error {
            Error::Source(why) => why,
            other => other.to_string(),
        });
        Some(SourceAnswer { address: url.authority(), cluster, error })
    }
}

/// Returns the URL with a scheme in which a server answers at its address. Its own is tried first.
pub(super) async fn find_scheme(url: &ClientUrl) -> Option<ClientUrl> {
    let find = async {
        for is_tls in [url.is_tls, !url.is_tls] {
            let speaks = if is_tls { speaks_tls(url).await } else { speaks_http2(url).await };
            if speaks.unwrap_or(false) {
                return Ok(Some(ClientUrl { is_tls, ..url.clone() }));
            }
        }
        Ok(None)
    };
    within(url, TIMEOUT, find).await.ok().flatten()
}

async fn speaks_tls(url: &ClientUrl) -> Result<bool, Failure> {
    let mut shown = TlsObservation::default();
    // The files for the source may be what is wrong.
    let config = SourceConfig::default();
    let failure = shake_hands(&config, url.host(), dial(url).await?, &mut shown).await.err();
    let of_tls =
        failure.as_ref().and_then(|it| it.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref());
    let is_refusal =
        of_tls.is_some_and(|error| !matches!(error, &rustls::Error::InvalidMessage(_)));
    Ok(shown.issuer.is_some() || is_refusal)
}

async fn speaks_http2(url: &ClientUrl) -> Result<bool, Failure> {
    let mut stream = dial(url).await?;
    stream.write_all(GREETING).await?;
    let mut head = [0; 9];
    stream.read_exact(&mut head).await?;
    Ok(matches!(head, [_, _, _, SETTINGS, _, 0, 0, 0, 0]))
}
