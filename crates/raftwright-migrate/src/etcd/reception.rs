//! What a client meets at an address, and how two addresses differ in that.

use raftwright_etcd::Method;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::client::channel::{NO_GRPC, Stream};
use raftwright_etcd::messages::{RangeRequest, RangeResponse};

use super::SourceConfig;
use super::calls::ZERO;
use super::connection::{Connection, NEEDS_LOGIN, TIMEOUT, error_contains, within};
use super::handshake::{TlsObservation, shake_hands};
use crate::Error;

/// How a server receives a client that has the standby's CA and certificate for the source, but no password.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reception {
    /// Only clients on the server's machine get there.
    is_local: bool,
    tls: Option<TlsObservation>,
    read: Read,
}

/// Result of a read of that client.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Read {
    #[display("can read")]
    Works,
    #[display("has to log in")]
    NeedsLogin,
    #[display("counts as a user who lacks the permission")]
    Denied,
    #[display("is refused ({_0})")]
    Fails(String),
}

/// A way in which a new address differs from an old one.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Difference {
    #[display("it has http in the place of https")]
    LacksTls,
    #[display("it has https in the place of http")]
    AddsTls,
    #[display("it asks for no client certificate (see --trusted-ca-file or --client-ca)")]
    LacksDemand,
    #[display("it demands a client certificate")]
    AddsDemand,
    #[display("it accepts client certificates of a CA that the source does not")]
    AddsIssuer,
    #[display("it refuses client certificates of a CA that the source accepts")]
    LacksIssuer,
    #[display("clients with the source's CA refuse its certificate ({_0})")]
    Distrusted(String),
    #[display("its certificate is of another CA")]
    OtherIssuer,
    #[display("other machines reach it, without TLS or without a login")]
    Exposed,
    #[display("without a password, the standby's own client {new} here, but {old} at the source")]
    Login { new: Read, old: Read },
}

impl Difference {
    /// Returns `true` if it lets in clients that the old address keeps out. All others lock clients out.
    pub(super) const fn opens(&self) -> bool {
        matches!(
            self,
            Self::LacksTls
                | Self::LacksDemand
                | Self::AddsIssuer
                | Self::Exposed
                | Self::Login { new: Read::Works, .. }
        )
    }
}

impl Reception {
    /// Acts as a client of a URL, on a stream that leads there.
    pub(super) async fn observe(
        config: &SourceConfig,
        url: &ClientUrl,
        stream: impl Stream,
        is_local: bool,
    ) -> Self {
        let mut tls = url.is_tls.then(TlsObservation::default);
        let connect = async {
            let Some(shown) = &mut tls else { return Connection::on(stream, url).await };
            Connection::on(shake_hands(config, url.host(), stream, shown).await?, url).await
        };
        // A standby answers no linearizable read.
        let request =
            RangeRequest { key: ZERO, count_only: true, serializable: true, ..Default::default() };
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

    /// Returns `false` for a server of HTTP without gRPC, as at etcd's `--listen-client-http-urls`.
    pub(super) fn has_grpc(&self) -> bool {
        !matches!(&self.read, Read::Fails(why) if why.contains(NO_GRPC))
    }

    /// Returns the differences from an old address.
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
            found.extend((!new.is_subset(old)).then_some(Difference::AddsIssuer));
            found.extend((!old.is_subset(new)).then_some(Difference::LacksIssuer));
        }
        (None, Some(_)) => found.push(Difference::LacksDemand),
        (Some(_), None) => found.push(Difference::AddsDemand),
        (None, None) => {}
    }
    match (&new.distrust, &old.distrust) {
        (Some(why), None) => found.push(Difference::Distrusted(why.clone())),
        // The clients of this address have another CA than the standby, or use another name.
        (Some(_), Some(_)) if new.issuer != old.issuer => found.push(Difference::OtherIssuer),
        _ => {}
    }
    found
}
