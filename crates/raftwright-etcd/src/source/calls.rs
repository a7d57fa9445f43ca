//! The calls of etcd's API that a standby makes at its source.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use raftwright_store::standby::{Error, Records, Source};
use raftwright_store::{Keys, Record};

use super::connection::{Connection, Responses, says};
use super::{SourceUrl, snapshot};
use crate::messages::alarm_request::AlarmAction;
use crate::messages::watch_request::RequestUnion;
use crate::messages::{
    AlarmRequest, AlarmResponse, AlarmType, AuthStatusResponse, KeyValue, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, MemberListResponse, RangeRequest,
    RangeResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};

/// Time limit for a response that takes much work.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of leases that are asked for at once.
const PARALLEL_CALLS: usize = 64;

/// Bytes of events that have arrived from which on no more are taken for the next log entry.
const BATCH_BYTES: usize = 1 << 20;

/// The lowest key, and as an end the one above all keys.
const ZERO: Bytes = Bytes::from_static(&[0]);

const COMPACTED: &str = "required revision has been compacted";

/// The events of all keys.
struct Events {
    responses: Responses,
    /// The source has compacted the next events, and those before this revision.
    compacted: Option<u64>,
}

fn record_of(kv: &KeyValue) -> Result<Record, Error> {
    let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
    let record = Record::checked(&kv.key, &kv.value, numbers.map(i64::cast_unsigned));
    record
        .ok_or_else(|| Error::Unfit(format!("a key at revision {} is malformed", kv.mod_revision)))
}

impl Events {
    /// Waits for a response.
    async fn receive(&mut self) -> Result<WatchResponse, Error> {
        // The looks at the source find out if the connection is dead.
        match self.responses.next::<WatchResponse>(Duration::MAX).await? {
            Some(response) if response.compact_revision > 0 => {
                self.compacted = Some(response.compact_revision.cast_unsigned());
                Ok(response)
            }
            Some(response) if !response.canceled => Ok(response),
            end => {
                let why = end.unwrap_or_default().cancel_reason;
                Err(self.responses.failed(format_args!("the watch has ended: {why}")))
            }
        }
    }
}

impl Records for Events {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        // A fragment may end within a revision.
        let (mut records, mut bytes, mut is_whole) = (Vec::new(), 0, true);
        while self.compacted.is_none() {
            let response = match is_whole && !records.is_empty() {
                false => self.receive().await,
                true => match self.receive().now_or_never() {
                    Some(response) => response,
                    None => break,
                },
            }?;
            for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                bytes += kv.key.len() + kv.value.len();
                records.push(record_of(kv)?);
            }
            // Only the last fragment ends the others.
            is_whole = if response.events.is_empty() { is_whole } else { !response.fragment };
            if is_whole && bytes >= BATCH_BYTES {
                break;
            }
        }
        Ok(Some(records).filter(|records| is_whole && !records.is_empty()))
    }
}

impl Connection {
    /// Counts one key at a revision, which is the cheapest read.
    async fn read_at(&self, revision: u64) -> Result<RangeResponse, Error> {
        let revision = revision.cast_signed();
        let request = RangeRequest { key: ZERO, revision, count_only: true, ..Default::default() };
        self.call("KV/Range", &request).await
    }

    async fn events(&self, after: u64) -> Result<Events, Error> {
        let create = WatchCreateRequest {
            key: ZERO,
            range_end: ZERO,
            start_revision: after.cast_signed() + 1,
            fragment: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let responses = self.stream("Watch/Watch", &request, LONG_TIMEOUT).await?;
        Ok(Events { responses, compacted: None })
    }

    async fn alarm(&self, action: AlarmAction, member_id: u64) -> Result<AlarmResponse, Error> {
        let request =
            AlarmRequest { action: action.into(), member_id, alarm: AlarmType::Corrupt.into() };
        self.call("Maintenance/Alarm", &request).await
    }
}

impl Source for Connection {
    async fn revision(&self) -> Result<(u64, u64), Error> {
        let header = self.read_at(0).await?.header.unwrap_or_default();
        Ok((header.cluster_id, header.revision.cast_unsigned()))
    }

    async fn snapshot(&self) -> Result<(u64, impl Records), Error> {
        snapshot::take(self).await
    }

    async fn watch(&self, after: u64) -> Result<impl Records, Error> {
        self.events(after).await
    }

    async fn compacted_above(&self, revision: u64) -> Result<Option<u64>, Error> {
        match self.read_at(revision).await {
            Err(error) if says(&error, COMPACTED) => {}
            result => return result.map(|_| None),
        }
        // Only a watch is told the revision of the compaction.
        let mut events = self.events(revision - 1).await?;
        while events.receive().await?.created && events.compacted.is_none() {}
        Ok(events.compacted)
    }

    async fn range(&self, keys: Keys, revision: u64, limit: u64) -> Result<Vec<Record>, Error> {
        let (key, range_end) = match keys {
            Keys::One(key) => (key, Bytes::new()),
            Keys::Between(first, end) => (first, end),
            Keys::From(first) => (first, ZERO),
        };
        let (revision, limit) = (revision.cast_signed(), limit.cast_signed());
        let request = RangeRequest { key, range_end, revision, limit, ..Default::default() };
        let response: RangeResponse = self.call_within("KV/Range", &request, LONG_TIMEOUT).await?;
        response.kvs.iter().map(record_of).collect()
    }

    async fn leases(&self) -> Result<Vec<u64>, Error> {
        let response: LeaseLeasesResponse = self.call("Lease/LeaseLeases", &()).await?;
        Ok(response.leases.iter().map(|lease| lease.id.cast_unsigned()).collect())
    }

    async fn ttls_ms(&self, ids: &[u64]) -> Result<Vec<u64>, Error> {
        let ask = async |id: &u64| {
            let request = LeaseTimeToLiveRequest { id: id.cast_signed(), keys: false };
            let lease: LeaseTimeToLiveResponse =
                self.call("Lease/LeaseTimeToLive", &request).await?;
            Ok(lease.granted_ttl.max(0).cast_unsigned().saturating_mul(1000))
        };
        stream::iter(ids).map(ask).buffered(PARALLEL_CALLS).try_collect().await
    }

    async fn users_version(&self) -> Result<Option<u64>, Error> {
        match self.call::<AuthStatusResponse>("Auth/AuthStatus", &()).await {
            Err(error) if says(&error, "unknown method") => Ok(None),
            // `auth enable` does not raise etcd's revision.
            status => status.map(|it| Some(it.auth_revision << 1 | u64::from(it.enabled))),
        }
    }

    async fn fences(&self) -> Result<Vec<u64>, Error> {
        let alarms = self.alarm(AlarmAction::Get, 0).await?.alarms.into_iter();
        Ok(alarms.filter(|it| it.alarm() == AlarmType::Corrupt).map(|it| it.member_id).collect())
    }

    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error> {
        let action = if is_on { AlarmAction::Activate } else { AlarmAction::Deactivate };
        self.alarm(action, id).await.map(drop)
    }

    /// etcd closes its client ports at the beginning of a stop, and goes on serving the open connections. Only the end
    /// of its peer port shows that it has stopped.
    async fn addresses(&self) -> Result<Vec<String>, Error> {
        let list: MemberListResponse = self.call("Cluster/MemberList", &()).await?;
        let tcp = |urls: &[String]| Vec::from_iter(urls.iter().filter_map(|url| url.parse().ok()));
        let is_local =
            |url: &SourceUrl| url.address.is_loopback() || matches!(url.host(), "0.0.0.0" | "::");
        let mut addresses = BTreeSet::new();
        for member in &list.members {
            let (peers, mut clients) = (tcp(&member.peer_ur_ls), tcp(&member.client_ur_ls));
            // Such an address means another machine at each member.
            clients.retain(|url| !is_local(url) || peers.iter().all(is_local));
            if peers.is_empty() {
                return Err(Error::Unfit(format!("its member {:x} has no peer port", member.id)));
            }
            addresses.extend(peers.iter().chain(&clients).map(SourceUrl::authority));
        }
        Ok(addresses.into_iter().collect())
    }
}
