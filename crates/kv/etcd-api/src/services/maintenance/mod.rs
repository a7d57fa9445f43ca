//! The Maintenance service: alarms, status, defragmentation, key hashes, snapshots and leadership
//! transfer.
//!
//! A `NOSPACE` alarm is active while writes fail with "database space exceeded". There are three
//! possible causes:
//!
//! - A client has set the alarm. Such an alarm is part of the replicated state.
//! - The leader's store is full.
//! - So many members have a full disk that the remaining members are not a quorum.
//!
//! The leader decides whether to accept writes, so every member asks the leader about the last two
//! causes. Those alarms clear automatically when space becomes available.
//!
//! Only clients set the `CORRUPT` alarm. It acts as a fence: while it is active, no key changes and
//! no lease is granted or expires.

pub(crate) mod snapshot;

use std::collections::BTreeSet;
use std::time::Duration;

use raftwright::internal::StoreHooks;
use raftwright_handlers::read::view::{NEWEST_ONLY, View};
use raftwright_handlers::status::{Code, Status, precondition};
use raftwright_handlers::{Backend, REQUEST_TIMEOUT, write};
use raftwright_protocol::{Consistency, NodeStatus, ProblemKind};
use raftwright_store::{Command, Keys, Range, Record, Store, StoreStatus};
use tokio::time::{sleep, timeout};

use crate::messages::alarm_request::AlarmAction;
use crate::messages::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, CompactionRequest, CompactionResponse,
    DefragmentRequest, DefragmentResponse, DowngradeInfo, HashKvRequest, HashKvResponse,
    HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest,
    StatusResponse,
};
use crate::services::cluster::is_learner;
use crate::services::{Call, Etcd};

/// The etcd version that this server reports to clients. Some clients use certain features only
/// with this version or later.
pub const ETCD_VERSION: &str = "3.7.0";

/// How long to wait for the leader's alarms in calls that must also work without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often to check whether a defragmentation has finished.
const DEFRAGMENT_POLL: Duration = Duration::from_millis(20);

/// An alarm's type, and the ID of the member that it applies to.
type Alarm = (AlarmType, u64);

impl Call {
    /// Waits for the work that [`Store::defragment`] or [`Store::finish_compaction`] has started.
    pub(crate) async fn wait_for_defragmentation(&self) -> Result<(), Status> {
        self.etcd().own.refresh_file_needs();
        let mut hurries = true;
        while self.read_own(Store::is_defragmenting).await? {
            // Spare the client the random delay of a checkpoint. After a failure, the member retries
            // the checkpoint by itself, at a slower pace.
            if hurries && self.read_own(|store| store.file_needs().wants_checkpoint).await? {
                hurries = self.etcd().own.snapshot().await.is_ok();
            }
            sleep(DEFRAGMENT_POLL).await;
        }
        Ok(())
    }
}

/// Compacts the history. A `physical` compaction also waits for the work that it causes in this member's
/// files.
pub(crate) async fn compact(
    call: &Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    // The handler reads before it writes. A member that cannot apply entries must send the client to
    // another one before that.
    call.writer().ready().await?;
    let response = raftwright_handlers::kv::compact(call, request).await?;
    if request.physical && request.revision > 0 {
        call.read_own(Store::finish_compaction).await?;
        call.wait_for_defragmentation().await?;
    }
    Ok(response)
}

/// Lists, activates or deactivates alarms. The response to a change contains the affected
/// alarm.
pub(crate) async fn alarm(call: &Call, request: AlarmRequest) -> Result<AlarmResponse, Status> {
    if request.action() != AlarmAction::Get {
        call.etcd().check_administrator(call.node().user())?;
    }
    call.writer().ready().await?;
    // etcd logs even a request that only lists the alarms, and `etcdctl endpoint health` relies on that.
    let status = call.etcd().own.status().await?;
    if let Some(problem) = status.stats.problem(ProblemKind::CommitsStalled) {
        return Err(Status::timed_out().because(problem));
    }
    let read = |store: &Store| (store.revision(), stored_alarms(store));
    let (revision, mut alarms) =
        call.node().read_inline_for_any_user(Consistency::Local, read).await?;
    alarms.extend(members_out_of_space(call.etcd(), REQUEST_TIMEOUT).await?);
    alarms.extend(dispute_alarm(&status));

    let kind = request.alarm();
    let member = request.member_id;
    let requested_alarm = (kind, member);
    let is_on = request.action() == AlarmAction::Activate;
    match (request.action(), kind) {
        (AlarmAction::Get, _) => alarms.retain(|alarm| kind == AlarmType::None || kind == alarm.0),
        // Only a choice of the right state ends this alarm.
        (AlarmAction::Deactivate, _) if dispute_alarm(&status) == Some(requested_alarm) => {
            let text = "not applied: the members' states differ; to see how, run raft verify, and \
                        then choose one with raft member resync --from ADDRESS";
            return Err(Status::rejection(Code::FailedPrecondition, text));
        }
        (_, AlarmType::Nospace | AlarmType::Corrupt)
            if is_on || alarms.contains(&requested_alarm) =>
        {
            let command = match kind {
                AlarmType::Corrupt => Command::SetFence { id: member, is_on },
                _ => Command::SetAlarm { member, is_on },
            };
            write(call, command).await?;
            alarms = BTreeSet::from([requested_alarm]);
        }
        _ => alarms.clear(),
    }

    let alarm = |(kind, member_id): Alarm| AlarmMember { member_id, alarm: kind.into() };
    let alarms = alarms.into_iter().map(alarm).collect();
    Ok(AlarmResponse { header: call.header(revision).await?, alarms })
}

/// Returns the active alarms, except for the [`dispute_alarm`]. If `asks_leader` is `false` or the leader does not respond, the
/// result lacks those for members that are out of space.
pub(crate) async fn known_alarms(
    etcd: &Etcd,
    asks_leader: bool,
) -> Result<BTreeSet<Alarm>, Status> {
    let mut alarms = BTreeSet::new();
    if asks_leader && etcd.is_serving() {
        let full = members_out_of_space(etcd, LEADER_TIMEOUT).await;
        // Without a response from the leader, only the stored alarms are known.
        alarms.extend(full.unwrap_or_default());
    }

    let time_limit = if asks_leader { REQUEST_TIMEOUT } else { Duration::ZERO };
    let own = etcd.own.with_timeout(time_limit);
    match own.read_inline_for_any_user(Consistency::Local, stored_alarms).await {
        Err(error) if asks_leader => return Err(error.into()),
        // Ignore a failed read. A restored cluster serves no reads until it has elected a
        // leader, and a health probe must not wait for that.
        Err(_) => {}
        Ok(stored) => alarms.extend(stored),
    }
    Ok(alarms)
}

/// Returns the `CORRUPT` alarm if the members' states differ without a majority. As in etcd, it then names
/// no member.
pub(crate) fn dispute_alarm(status: &NodeStatus) -> Option<Alarm> {
    let is_disputed = status.state_differs_at.is_some() && status.diverged_at.is_none();
    is_disputed.then_some((AlarmType::Corrupt, 0))
}

/// Asks the leader which members are out of space and are causing it to reject writes.
async fn members_out_of_space(etcd: &Etcd, time_limit: Duration) -> Result<Vec<Alarm>, Status> {
    // Use the service's own handle, because `/health` requires no authentication.
    let view = etcd.own.with_timeout(time_limit).members().await?;
    Ok(view.out_of_space.iter().map(|id| (AlarmType::Nospace, id.0)).collect())
}

pub(crate) async fn status(call: &Call, _: StatusRequest) -> Result<StatusResponse, Status> {
    let status = timeout(REQUEST_TIMEOUT, call.node().brief_status());
    let (status, alarms) = tokio::join!(status, known_alarms(call.etcd(), true));
    let (status, mut alarms) = (status.map_err(|_| Status::timed_out())??, alarms?);
    alarms.extend(dispute_alarm(&status));
    let (bytes, quota) = StoreStatus::decode(&status.stats.usage)
        .map_or((0, 0), |store| (store.map.bytes, store.map.bytes_max));
    // Both sizes leave out the dead bytes, as the quota does. Otherwise tools would warn about
    // the quota too early, and keep defragmenting a store that reclaims its space by itself.
    // etcd's database file is never empty, and clients treat a size of zero as a missing field.
    let bytes = bytes.max(1);
    let no_leader = status.leader.is_none().then(|| "etcdserver: no leader".to_owned());
    let alarms = alarms
        .iter()
        .map(|(kind, member)| format!("memberID:{member} alarm:{}", kind.as_str_name()));
    let revision = call.read_own(Store::revision).await?;
    Ok(StatusResponse {
        header: call.header(revision).await?,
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
    })
}

/// Removes all dead data from this member's files, and returns when their space is free. Reads
/// and writes continue meanwhile. If the client gives up, the store's work still finishes, but old
/// values may stay in the write-ahead log.
pub(crate) async fn defragment(
    call: &Call,
    _: DefragmentRequest,
) -> Result<DefragmentResponse, Status> {
    call.read_own(Store::defragment).await?;
    call.wait_for_defragmentation().await?;
    // The old files are deleted only after the last checkpoint has been written.
    call.etcd().own.snapshot().await?;
    call.etcd().own.erase_log().await.map_err(|why| {
        let text = format!(
            "the store is defragmented, but old values remain in the write-ahead log: {why}; run \
             raft why, and defragment again"
        );
        Status::with_text(Code::FailedPrecondition, text)
    })?;
    // etcd's response is also empty.
    Ok(DefragmentResponse { header: None })
}

/// Transfers leadership from this member to another voter.
pub(crate) async fn move_leader(
    call: &Call,
    request: MoveLeaderRequest,
) -> Result<MoveLeaderResponse, Status> {
    let status = call.node().status().await?;
    if status.leader.is_none_or(|(leader, _)| Some(leader) != status.id) {
        return Err(precondition("not leader"));
    }

    let mut voters = status.members.iter().filter(|member| member.voter);
    let target = voters.find(|member| member.id.is_some_and(|id| id.0 == request.target_id));
    let Some(address) = target.and_then(|member| member.address.parse().ok()) else {
        return Err(precondition("bad leader transferee"));
    };

    let moved = timeout(REQUEST_TIMEOUT, call.writer().transfer(Some(&address))).await;
    moved.map_err(|_| Status::timed_out())??;
    Ok(MoveLeaderResponse { header: None })
}

/// Handles `Hash`, which returns the hash of all keys and values at the latest revision.
pub(crate) async fn hash_newest(call: &Call, _: HashRequest) -> Result<HashResponse, Status> {
    let HashKvResponse { header, hash, .. } = hash(call, HashKvRequest::default()).await?;
    Ok(HashResponse { header, hash })
}

/// Handles `HashKV`, which returns the hash of all keys and values at a revision. Members with
/// the same data return the same hash.
pub(crate) async fn hash(call: &Call, request: HashKvRequest) -> Result<HashKvResponse, Status> {
    let revision = request.revision.max(0).cast_unsigned();
    let oldest_revision = if revision == 0 { NEWEST_ONLY } else { revision };
    let _guard = call.etcd().hashing.lock().await;
    let mut view = View::open(call, Consistency::Linearizable, oldest_revision).await?;

    // Start at 1, because JSON would omit a hash of 0, and etcd's hash of an empty store is not
    // 0.
    let mut hash = 1;
    let add = |record: Record| {
        hash = crc32c::crc32c_append(hash, record.as_bytes());
        true
    };
    view.scan(&Range { revision, ..Range::of(Keys::prefix("")) }, add).await?;

    let newest = view.revision();
    let compacted = view.compacted();
    Ok(HashKvResponse {
        header: call.header(newest).await?,
        hash,
        compact_revision: if compacted == 0 { -1 } else { compacted.cast_signed() },
        hash_revision: oldest_revision.min(newest).cast_signed(),
    })
}

/// Returns the alarms that clients have set.
fn stored_alarms(store: &Store) -> BTreeSet<Alarm> {
    let fences = store.fences().map(|id| (AlarmType::Corrupt, id));
    store.alarms().map(|member| (AlarmType::Nospace, member)).chain(fences).collect()
}
