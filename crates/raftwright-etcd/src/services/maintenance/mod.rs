//! The service Maintenance: alarms, status, hashes of the keys, snapshots, and the change of the leader.
//!
//! There is an alarm while writes fail with "database space exceeded": a client has set it, the store of
//! the leader is full, or too many disks are. The leader decides about writes, so every member asks it for
//! the last two. They end by themselves when there is room again. The alarm `CORRUPT` is a fence, which only
//! clients set.

pub(crate) mod snapshot;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raftwright::frontend::Frontend;
use raftwright_protocol::Consistency;
use raftwright_store::{Command, Keys, Range, Record, Store, StoreStatus};
use tokio::time::timeout;

use crate::message::Message;
use crate::messages::alarm_request::AlarmAction;
use crate::messages::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, StatusRequest, StatusResponse,
};
use crate::method::Method;
use crate::services::cluster::is_learner;
use crate::services::view::NEWEST_ONLY;
use crate::services::{Etcd, REQUEST_TIMEOUT, decode, encode};
use crate::status::{Status, precondition};

/// Version of etcd that clients are told. Some of them need the features of at least this one.
pub const ETCD_VERSION: &str = "3.7.0";

/// Time for the leader to tell its alarms, in a call that must also work without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Kind and member of an alarm.
type Alarm = (AlarmType, u64);

/// Answers an operator's calls about this member and the alarms.
pub(crate) struct MaintenanceService<'a> {
    pub(crate) etcd: &'a Etcd,
}

impl MaintenanceService<'_> {
    pub(super) async fn call(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        Ok(match method {
            Method::Alarm => encode(&self.alarm(decode(request)?).await?),
            Method::Status => encode(&self.status(decode(request)?).await?),
            // Space comes back by itself. In etcd, too, the response is empty.
            Method::Defragment => {
                let DefragmentRequest {} = decode(request)?;
                encode(&DefragmentResponse { header: None })
            }
            Method::Hash => encode(&self.hash_newest(decode(request)?).await?),
            Method::HashKV => encode(&self.hash(decode(request)?).await?),
            Method::MoveLeader => encode(&self.move_leader(decode(request)?).await?),
            _ => return Err(Status::unknown_method()),
        })
    }

    /// Lists, sets or clears alarms. The response to a change has the alarm that it concerns.
    async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        if request.action() != AlarmAction::Get {
            self.etcd.check_administrator(self.etcd.node.user())?;
        }
        let read = |store: &Store| (store.revision(), stored_alarms(store));
        let (revision, mut alarms) =
            self.etcd.node.read_inline_for_any_user(Consistency::Linearizable, read).await?;
        alarms.extend(self.members_out_of_space(REQUEST_TIMEOUT).await?);

        let kind = request.alarm();
        let member = request.member_id;
        let requested_alarm = (kind, member);
        let is_on = request.action() == AlarmAction::Activate;
        if is_on {
            // An alarm on a standby would stop its copying, or the writes after its promotion.
            self.etcd.check_not_standby().await?;
        }
        match (request.action(), kind) {
            (AlarmAction::Get, _) => {
                alarms.retain(|alarm| kind == AlarmType::None || kind == alarm.0)
            }
            (_, AlarmType::Nospace | AlarmType::Corrupt)
                if is_on || alarms.contains(&requested_alarm) =>
            {
                let command = match kind {
                    AlarmType::Corrupt => Command::SetFence { id: member, is_on },
                    _ => Command::SetAlarm { member, is_on },
                };
                self.etcd.write(command).await?;
                alarms = BTreeSet::from([requested_alarm]);
            }
            _ => alarms.clear(),
        }

        let alarm = |(kind, member_id): Alarm| AlarmMember { member_id, alarm: kind.into() };
        let alarms = alarms.into_iter().map(alarm).collect();
        Ok(AlarmResponse { header: self.etcd.header(revision).await?, alarms })
    }

    /// Returns the alarms. Without an answer of the leader, these are only the ones that clients have set.
    pub(crate) async fn known_alarms(&self, asks_leader: bool) -> Result<BTreeSet<Alarm>, Status> {
        let mut alarms = BTreeSet::new();
        if asks_leader && self.etcd.is_serving() {
            // A client may have set or cleared an alarm through another member just now.
            let node = self.etcd.own.with_timeout(LEADER_TIMEOUT);
            let (_caught_up, full) =
                tokio::join!(node.ready(), self.members_out_of_space(LEADER_TIMEOUT));
            alarms.extend(full.unwrap_or_default());
        }
        let own =
            self.etcd.own.with_timeout(if asks_leader { REQUEST_TIMEOUT } else { Duration::ZERO });
        match own.read_inline_for_any_user(Consistency::Local, stored_alarms).await {
            Err(error) if asks_leader => return Err(error.into()),
            // A probe must not wait for the first leader of a restored cluster.
            set => alarms.extend(set.unwrap_or_default()),
        }
        Ok(alarms)
    }

    /// Asks the leader because of which members it refuses writes.
    async fn members_out_of_space(&self, time_limit: Duration) -> Result<Vec<Alarm>, Status> {
        // `/health` needs no login.
        let view = self.etcd.own.with_timeout(time_limit).members().await?;
        Ok(view.out_of_space.iter().map(|id| (AlarmType::Nospace, id.0)).collect())
    }

    async fn status(&self, _: StatusRequest) -> Result<StatusResponse, Status> {
        let status = self.etcd.node.status().await?;
        let map = StoreStatus::decode(&status.stats.usage).map(|store| store.map);
        let (bytes, quota) = map.map_or((0, 0), |map| (map.bytes, map.bytes_max));
        // The file of etcd is never empty, and clients take a size of zero for a missing one.
        let bytes = bytes.max(1);
        let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
        let alarms = self.known_alarms(true).await?;
        let alarms = alarms
            .iter()
            .map(|(kind, member)| format!("memberID:{member} alarm:{}", kind.as_str_name()));
        let (revision, messages) =
            self.etcd.read_own(|it| (it.revision(), it.messages().count())).await?;
        Ok(StatusResponse {
            header: self.etcd.header(revision).await?,
            version: ETCD_VERSION.into(),
            db_size: bytes.cast_signed(),
            db_size_in_use: bytes.cast_signed(),
            leader: status.leader.as_ref().map_or(0, |(id, _)| id.0),
            raft_index: status.commit_index.0,
            raft_term: status.term.0,
            raft_applied_index: status.applied_index.0,
            errors: no_leader.into_iter().chain(alarms).collect(),
            is_learner: is_learner(&status),
            storage_version: ETCD_VERSION.into(),
            db_size_quota: quota.cast_signed(),
            downgrade_info: Some(DowngradeInfo {}),
            messages,
        })
    }

    /// Hands leadership over from this member to another one.
    async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Status> {
        let status = self.etcd.node.status().await?;
        if status.leader.is_none_or(|(leader, _)| Some(leader) != status.id) {
            return Err(precondition("not leader"));
        }

        let mut voters = status.members.iter().filter(|member| member.voter);
        let target = voters.find(|member| member.id.is_some_and(|id| id.0 == request.target_id));
        let address = target.and_then(|member| member.address.parse().ok());
        let address = address.ok_or_else(|| precondition("bad leader transferee"))?;

        let moved = timeout(REQUEST_TIMEOUT, self.etcd.node.transfer(Some(&address))).await;
        moved.map_err(|_| Status::timed_out())??;
        Ok(MoveLeaderResponse { header: None })
    }

    /// Returns the hash of all keys at the newest revision.
    async fn hash_newest(&self, _: HashRequest) -> Result<HashResponse, Status> {
        let HashKvResponse { header, hash, .. } = self.hash(HashKvRequest::default()).await?;
        Ok(HashResponse { header, hash })
    }

    /// Returns the hash of all keys at a revision. Members with the same data have the same hash.
    async fn hash(&self, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let revision = request.revision.max(0).cast_unsigned();
        let oldest_revision = if revision == 0 { NEWEST_ONLY } else { revision };
        let mut view = self.etcd.view(Consistency::Linearizable, oldest_revision).await?;

        // JSON would leave out a hash of 0, which etcd does not have for an empty store.
        let mut hash = 1;
        let add = |record: Record| {
            hash = crc32c::crc32c_append(hash, record.as_bytes());
            Some(0)
        };
        view.scan(&Range { revision, ..Range::of(Keys::prefix("")) }, add).await?;

        let newest = view.revision();
        let compacted = view.compacted();
        Ok(HashKvResponse {
            header: self.etcd.header(newest).await?,
            hash,
            compact_revision: if compacted == 0 { -1 } else { compacted.cast_signed() },
            hash_revision: oldest_revision.min(newest).cast_signed(),
        })
    }
}

/// Returns the alarms that clients have set.
fn stored_alarms(store: &Store) -> BTreeSet<Alarm> {
    let fences = store.fences().map(|id| (AlarmType::Corrupt, id));
    store.alarms().map(|member| (AlarmType::Nospace, member)).chain(fences).collect()
}
