//! Implements [`Source`] with etcd's gRPC API. These are the requests that a standby sends to the
//! cluster that it replicates.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use raftwright_etcd::Method;
use raftwright_etcd::client::ClientUrl;
use raftwright_etcd::messages::alarm_request::AlarmAction;
use raftwright_etcd::messages::{
    AlarmRequest, AlarmResponse, AlarmType, AuthStatusResponse, KeyValue, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListResponse, RangeRequest,
    RangeResponse, StatusResponse,
};
use raftwright_store::{Keys, Record, RecordMeta};

use super::connection::{Connection, error_contains};
use super::snapshot;
use super::watch::{Changes, Watch};
use crate::{CURRENT_REVISION, Error, Records, Snapshot, Source};

/// Timeout for expensive requests, such as large range reads, watches and snapshots.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// How many `LeaseTimeToLive` requests are in flight at the same time.
const PARALLEL_CALLS: usize = 64;

/// The key `\0`. etcd treats it as the smallest key at the start of a range, and as "no upper
/// bound" at the end of a range.
pub(super) const ZERO_KEY: Bytes = Bytes::from_static(&[0]);

/// Part of etcd's error message for a read at a compacted revision.
const COMPACTED: &str = "required revision has been compacted";

/// The URLs of one member of the source.
pub(super) struct MemberUrls {
    peers: Vec<ClientUrl>,
    pub(super) clients: Vec<ClientUrl>,
}

/// Converts an etcd key-value pair into a record of the store.
pub(super) fn record_of(kv: &KeyValue) -> Result<Record, Error> {
    let meta = RecordMeta {
        create_revision: kv.create_revision.cast_unsigned(),
        mod_revision: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: kv.lease.cast_unsigned(),
    };
    Record::checked(&kv.key, &kv.value, meta)
        .ok_or_else(|| Error::Unfit(format!("a key at revision {} is malformed", kv.mod_revision)))
}

impl Connection {
    /// Sends the cheapest possible read at a revision: a count-only request for a single key.
    async fn read_at(&self, revision: u64) -> Result<RangeResponse, Error> {
        let revision = revision.cast_signed();
        let request =
            RangeRequest { key: ZERO_KEY, revision, count_only: true, ..Default::default() };
        self.call(Method::Range, &request).await
    }

    /// Returns warnings that the operator should see before a cutover. `own_urls` are the client
    /// URLs of the standby.
    pub(super) async fn warnings(&self, own_urls: &[ClientUrl]) -> Result<Vec<String>, Error> {
        let StatusResponse { version, messages, .. } = self.call(Method::Status, &()).await?;
        let mut warnings = Vec::new();
        if messages > 0 {
            warnings.push(format!(
                "the source has {messages} messages in its message log (raft log append), which a \
                 standby does not copy"
            ));
        }
        if version.starts_with("3.4.") || version.starts_with("3.5.") {
            warnings.push(format!(
                "while etcd {version} is fenced, it allows any client to change its users and roles"
            ));
            warnings.push(format!(
                "etcd {version} can also store keys of the v2 API, which a standby does not copy"
            ));
        }
        for MemberUrls { peers, clients } in self.members().await? {
            for url in clients {
                let address = url.authority();
                let is_on_member_host = peers
                    .iter()
                    .any(|peer| peer.host() == url.host() || peer.address.is_loopback());
                if !is_on_member_host {
                    warnings.push(format!(
                        "the client address {address} is not on the host of its member's peer \
                         URLs; if it is a proxy, pass it to --proxy"
                    ));
                } else if !own_urls.iter().any(|own| own.address.is_same_address(&url.address)) {
                    warnings.push(format!(
                        "no server of the standby advertises the client URL {url}, so its clients \
                         will need a different URL; if it is a proxy, pass it to --proxy"
                    ));
                }
            }
        }
        Ok(warnings)
    }

    /// Returns the peer URLs and client URLs of each member.
    ///
    /// Omits the client URLs of known proxies. Also omits loopback and wildcard client URLs, which
    /// mean something different on each machine, unless all the member's peer URLs are local too.
    pub(super) async fn members(&self) -> Result<Vec<MemberUrls>, Error> {
        let list: MemberListResponse = self.call(Method::MemberList, &()).await?;
        // Unix socket URLs do not parse, and are skipped.
        let parse_urls = |urls: &[String]| -> Vec<ClientUrl> {
            urls.iter().filter_map(|url| url.parse().ok()).collect()
        };
        let is_local =
            |url: &ClientUrl| url.address.is_loopback() || matches!(url.host(), "0.0.0.0" | "::");

        let mut members = Vec::new();
        for member in &list.members {
            let peers = parse_urls(&member.peer_ur_ls);
            if peers.is_empty() {
                return Err(Error::Unfit(format!(
                    "its member {:x} has no TCP peer URL",
                    member.id
                )));
            }
            let mut clients = parse_urls(&member.client_ur_ls);
            clients.retain(|url| !is_local(url) || peers.iter().all(is_local));
            clients.retain(|url| !self.proxies.contains(&url.authority()));
            members.push(MemberUrls { peers, clients });
        }
        Ok(members)
    }

    async fn alarm(&self, action: AlarmAction, member_id: u64) -> Result<AlarmResponse, Error> {
        let request =
            AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
        self.call(Method::Alarm, &request).await
    }
}

impl Source for Connection {
    async fn revision(&self) -> Result<(u64, u64), Error> {
        let header = self.read_at(CURRENT_REVISION).await?.header.unwrap_or_default();
        Ok((header.cluster_id, header.revision.cast_unsigned()))
    }

    async fn snapshot(&self) -> Result<impl Snapshot, Error> {
        snapshot::take(self).await
    }

    async fn watch(&self, after: u64) -> Result<impl Records, Error> {
        Changes::after(self, after).await
    }

    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error> {
        match self.read_at(revision).await {
            Ok(_) => return Ok(None),
            Err(error) if error_contains(&error, COMPACTED) => {}
            Err(error) => return Err(error),
        }
        // The failed read does not tell how far the source has compacted, but a watch reports that
        // revision.
        Watch::open(self, revision).await?.first_compacted().await
    }

    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error> {
        let (key, range_end) = match keys {
            Keys::One(key) => (key, Bytes::new()),
            Keys::Between(first, end) => (first, end),
            Keys::From(first) => (first, ZERO_KEY),
        };
        let revision = revision.cast_signed();
        let limit = limit.cast_signed();
        let request = RangeRequest { key, range_end, revision, limit, ..Default::default() };
        match self.call_within::<RangeResponse>(Method::Range, &request, LONG_TIMEOUT).await {
            Err(error) if error_contains(&error, COMPACTED) => Err(Error::Compacted),
            response => response?.kvs.iter().map(record_of).collect(),
        }
    }

    async fn leases(&self) -> Result<Vec<u64>, Error> {
        let response: LeaseLeasesResponse = self.call(Method::LeaseLeases, &()).await?;
        Ok(response.leases.iter().map(|lease| lease.id.cast_unsigned()).collect())
    }

    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error> {
        let ask = async |id: &u64| {
            let request = LeaseTimeToLiveRequest { id: id.cast_signed(), keys: false };
            let lease: LeaseTimeToLiveResponse =
                self.call(Method::LeaseTimeToLive, &request).await?;
            Ok(lease.granted_ttl.max(0).cast_unsigned().saturating_mul(1000))
        };
        stream::iter(ids).map(ask).buffered(PARALLEL_CALLS).try_collect().await
    }

    async fn users_version(&self) -> Result<Option<u64>, Error> {
        match self.call::<AuthStatusResponse>(Method::AuthStatus, &()).await {
            Err(error) if error_contains(&error, "unknown method") => Ok(None),
            // Include the `enabled` flag in the version, because `auth enable` does not increase
            // etcd's auth revision.
            status => status.map(|it| Some(it.auth_revision << 1 | u64::from(it.enabled))),
        }
    }

    async fn fences(&self) -> Result<Vec<u64>, Error> {
        let alarms = self.alarm(AlarmAction::Get, 0).await?.alarms.into_iter();
        Ok(alarms.filter(|it| it.alarm() == AlarmType::Corrupt).map(|it| it.member_id).collect())
    }

    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error> {
        let action = if is_on { AlarmAction::Activate } else { AlarmAction::Deactivate };
        self.alarm(action, id).await?;
        Ok(())
    }

    /// Includes the peer addresses because only a closed peer port proves that etcd has stopped.
    /// etcd closes its client ports at the start of a shutdown, but keeps serving the connections
    /// that are already open.
    async fn addresses(&self) -> Result<Vec<String>, Error> {
        let mut addresses = BTreeSet::new();
        for MemberUrls { peers, clients } in self.members().await? {
            addresses.extend(peers.iter().chain(&clients).map(ClientUrl::authority));
        }
        Ok(addresses.into_iter().collect())
    }

    async fn peer_addresses(&self) -> Result<Vec<String>, Error> {
        let members = self.members().await?;
        Ok(members.iter().flat_map(|member| &member.peers).map(ClientUrl::authority).collect())
    }
}
