//! Observes how a server treats a client (its TLS settings and whether it requires authentication),
//! and compares two such observations.
//!
//! Before a cutover, `inspection.rs` uses this to compare the standby's listeners with those of the
//! source, the cluster that the standby will replace.

use raftwright_etcd::Method;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{NO_GRPC, Stream};
use raftwright_etcd::messages::{RangeRequest, RangeResponse};

use super::SourceConfig;
use super::calls::ZERO_KEY;
use super::connection::{Connection, NEEDS_LOGIN, TIMEOUT, error_contains, within};
use super::handshake::{TlsObservation, observe_handshake};
use crate::Error;

/// How a server treats a test client. The test client uses the CA and the client certificate that
/// the standby uses for the source, but it has no password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reception {
    /// Whether the address is reachable only from the server's own machine.
    is_local: bool,
    /// The result of the TLS handshake, or `None` for plain HTTP.
    tls: Option<TlsObservation>,
    read: Read,
}

/// The result of the test client's attempt to read.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Read {
    #[display("can read")]
    Works,
    #[display("has to log in")]
    NeedsLogin,
    #[display("is denied permission")]
    Denied,
    #[display("is refused ({_0})")]
    Fails(String),
}

/// A way in which a listener of the standby differs from a listener of the source.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Difference {
    #[display("it uses http instead of https")]
    LacksTls,
    #[display("it uses https instead of http")]
    AddsTls,
    #[display("it does not request a client certificate (see --trusted-ca-file or --client-ca)")]
    LacksClientAuth,
    #[display("it requires a client certificate")]
    AddsClientAuth,
    #[display("it accepts client certificates from a CA that the source does not trust")]
    AddsIssuer,
    #[display("it rejects client certificates from a CA that the source trusts")]
    LacksIssuer,
    #[display("clients that trust the source's CA reject its certificate ({_0})")]
    Distrusted(String),
    #[display("its certificate was issued by a different CA")]
    OtherIssuer,
    #[display("other machines can reach it without TLS or without authentication")]
    Exposed,
    #[display("without a password, the standby's own client {new} here, but {old} at the source")]
    Login { new: Read, old: Read },
}

impl Difference {
    /// Returns `true` if this difference admits clients that the source rejects. All other
    /// differences reject clients that the source admits.
    pub(super) const fn widens_access(&self) -> bool {
        matches!(
            self,
            Self::LacksTls
                | Self::LacksClientAuth
                | Self::AddsIssuer
                | Self::Exposed
                | Self::Login { new: Read::Works, .. }
        )
    }
}

impl Reception {
    /// Runs the test client on `stream`, which must be connected to the server for `url`.
    pub(super) async fn observe(
        config: &SourceConfig,
        url: &ClientUrl,
        stream: impl Stream,
        is_local: bool,
    ) -> Self {
        let mut tls = url.is_tls.then(TlsObservation::default);
        let connect = async {
            let Some(observed) = &mut tls else { return Connection::on(stream, url).await };
            Connection::on(observe_handshake(config, url.host(), stream, observed).await?, url)
                .await
        };
        // Use a serializable read, because a standby does not serve linearizable reads.
        let request = RangeRequest {
            key: ZERO_KEY,
            count_only: true,
            serializable: true,
            ..Default::default()
        };
        let read =
            async { within(url, TIMEOUT, connect).await?.call(Method::Range, &request).await };
        let read = match read.await {
            Ok(RangeResponse { .. }) => Read::Works,
            Err(error) if error_contains(&error, NEEDS_LOGIN) => Read::NeedsLogin,
            Err(error) if error_contains(&error, "etcdserver: permission denied") => Read::Denied,
            Err(Error::Source(why)) => Read::Fails(why),
            Err(error) => Read::Fails(error.to_string()),
        };
        Self { is_local, tls, read }
    }

    /// Returns `false` if the server speaks HTTP but not gRPC, as etcd does on its
    /// `--listen-client-http-urls`.
    pub(super) fn has_grpc(&self) -> bool {
        !matches!(&self.read, Read::Fails(why) if why.contains(NO_GRPC))
    }

    /// Returns how this listener differs from `old`, a listener of the source.
    pub(super) fn differences(&self, old: &Self) -> Vec<Difference> {
        let mut found = match (&self.tls, &old.tls) {
            (Some(new), Some(old)) => tls_differences(new, old),
            (None, Some(_)) => vec![Difference::LacksTls],
            (Some(_), None) => vec![Difference::AddsTls],
            (None, None) => Vec::new(),
        };
        if std::mem::discriminant(&self.read) != std::mem::discriminant(&old.read) {
            found.push(Difference::Login { new: self.read.clone(), old: old.read.clone() });
        }
        // If the old listener was local-only and the new one is reachable from other machines, the
        // new one must be protected. It must use TLS, and it must either request a client
        // certificate or reject the test client's read.
        let is_protected =
            |tls: &TlsObservation| tls.client_issuers.is_some() || self.read != Read::Works;
        if old.is_local && !self.is_local && !self.tls.as_ref().is_some_and(is_protected) {
            found.push(Difference::Exposed);
        }
        found
    }
}

fn tls_differences(new: &TlsObservation, old: &TlsObservation) -> Vec<Difference> {
    let mut found = Vec::new();
    match (&new.client_issuers, &old.client_issuers) {
        (Some(new), Some(old)) => {
            if !new.is_subset(old) {
                found.push(Difference::AddsIssuer);
            }
            if !old.is_subset(new) {
                found.push(Difference::LacksIssuer);
            }
        }
        (None, Some(_)) => found.push(Difference::LacksClientAuth),
        (Some(_), None) => found.push(Difference::AddsClientAuth),
        (None, None) => {}
    }
    match (&new.distrust, &old.distrust) {
        (Some(why), None) => found.push(Difference::Distrusted(why.clone())),
        // Neither certificate passes verification, so the clients of this address must use a
        // different CA or host name than the standby does. Only the issuers can be compared.
        (Some(_), Some(_)) if new.issuer != old.issuer => found.push(Difference::OtherIssuer),
        _ => {}
    }
    found
}
