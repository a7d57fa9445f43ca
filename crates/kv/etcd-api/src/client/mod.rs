//! Clients of etcd's gRPC API.
//!
//! [`channel`] is a small gRPC client. [`AdminTunnel`] builds on it, so that `raft` can administer a
//! cluster through its client URLs.

pub mod channel;
mod tls;
mod tunnel;

use std::str::FromStr;

use raftwright_protocol::Address;

pub use tunnel::{AdminTunnel, Credentials, SnapshotDownload};

/// A URL at which a server offers etcd's API, such as `https://10.0.0.1:2379`. When a URL is
/// parsed, the scheme defaults to `http`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("http{}://{}", if *is_tls { "s" } else { "" }, self.authority())]
pub struct ClientUrl {
    /// Host and port.
    pub address: Address,
    /// Whether the scheme is `https`.
    pub is_tls: bool,
}

impl FromStr for ClientUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("'{text}' is not a client URL such as https://10.0.0.1:2379");
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let address = rest.trim_end_matches('/').parse().map_err(|_| invalid())?;
        if !matches!(scheme, "http" | "https") {
            return Err(invalid());
        }
        Ok(Self { address, is_tls: scheme == "https" })
    }
}

impl ClientUrl {
    /// Returns the host, which is `localhost` if the URL has none.
    #[must_use]
    pub fn host(&self) -> &str {
        self.address.host().unwrap_or("localhost")
    }

    /// Returns `HOST:PORT`.
    fn authority(&self) -> String {
        format!("{}{}", if self.address.is_hostless() { "localhost" } else { "" }, self.address)
    }
}
