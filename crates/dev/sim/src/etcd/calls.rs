//! The calls of simulated etcd clients that have a single response: how they are drawn, and how they
//! reach their handlers.
//!
//! The checkers identify a write by its command, so each one contains a number that is used only once.

use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{Stream, StreamExt};
use prost::Message;
use raftwright_core::Random;
use raftwright_handlers::kv::{self, range, range_stream, txn};
use raftwright_handlers::messages::compare::{CompareTarget, TargetUnion};
use raftwright_handlers::messages::request_op::Request;
use raftwright_handlers::messages::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use raftwright_handlers::read::long_responses::read_chunks;
use raftwright_handlers::{Backend, BodyChunk, Code, LazyMessage, Status, lease};
use raftwright_store::Keys;

use super::member::Connection;
use super::task::Task;
use super::{Link, Pace};
use crate::checkers::{Checkers, EtcdRequest, StartedCall};
use crate::client::workload::{random_key, random_keys};
use crate::cluster::Cluster;
use crate::probes::Probe;
use crate::world::random::pick;

/// The size of a large value. A few exceed a small budget, and 22 exceed what a command may return.
const LARGE_VALUE_BYTES: usize = 3000;

/// A call in progress.
#[derive(Debug)]
pub(super) struct Call {
    started: StartedCall,
    /// Yields the response, and whether a part of it was read while it was being sent.
    task: Task<Result<(Bytes, bool), Status>>,
}

impl Call {
    /// Starts a random call.
    pub(super) fn start(
        cluster: &mut Cluster,
        random: &mut Random,
        link: &Link,
        pace: Pace,
    ) -> Self {
        let is_limited = !link.connection.user().is_root();
        let request = cluster.random_etcd_request(random, is_limited);
        let applied = cluster.hosts[link.member.0].applied_index();
        let checkers = &cluster.world.checkers;
        let started =
            checkers.etcd_call_started(request.clone(), is_limited, applied, link.written);
        let connection = Arc::clone(&link.connection);
        let task = Task::new(async move {
            let response = handle(&connection, request).await?;
            let is_lazy = response.unread_len() > 0;
            let mut bytes = Vec::new();
            receive(read_chunks(connection, response).await?, &pace, &mut bytes).await?;
            Ok((bytes.into(), is_lazy))
        });
        Self { started, task }
    }

    /// Advances the call. Returns `true` if it has ended, and its result has been checked.
    pub(super) fn step(&mut self, link: &mut Link, checkers: &mut Checkers) -> bool {
        match self.task.step() {
            None => return false,
            Some(Ok((response, is_lazy))) => {
                checkers.probe_if(is_lazy, Probe::EtcdLargeResult);
                link.written =
                    link.written.max(checkers.check_etcd_response(&self.started, response));
            }
            Some(Err(status)) => checkers.check_etcd_error(&self.started, &status),
        }
        true
    }
}

/// Appends a response to `bytes`, at the client's pace.
pub(super) async fn receive(
    chunks: impl Stream<Item = std::io::Result<BodyChunk>>,
    pace: &Pace,
    bytes: &mut Vec<u8>,
) -> Result<(), Status> {
    let mut chunks = pin!(chunks);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|reset| Status::rejection(Code::Unavailable, reset))?;
        pace.wait().await;
        assert!(chunk.has_remaining(), "proxies treat an empty frame as an attack");
        bytes.put(chunk);
    }
    Ok(())
}

async fn handle(etcd: &Connection, request: EtcdRequest) -> Result<LazyMessage, Status> {
    Ok(match request {
        EtcdRequest::Kv(Request::RequestRange(request)) => range::range(etcd, request).await?,
        EtcdRequest::Kv(Request::RequestPut(request)) => kv::put(etcd, request).await?,
        EtcdRequest::Kv(Request::RequestDeleteRange(request)) => {
            kv::delete_range(etcd, request).await?
        }
        EtcdRequest::Kv(Request::RequestTxn(request)) => txn::txn(etcd, request).await?,
        EtcdRequest::RangeStream(request) => range_stream::range_stream(etcd, request).await?,
        EtcdRequest::Compact(request) => LazyMessage::of(&kv::compact(etcd, request).await?),
        EtcdRequest::Grant(request) => LazyMessage::of(&lease::grant_lease(etcd, request).await?),
        EtcdRequest::Revoke(request) => LazyMessage::of(&lease::revoke_lease(etcd, request).await?),
        EtcdRequest::TimeToLive(request) => lease::lease_time(etcd, request).await?,
        EtcdRequest::Renew(requests) => {
            let responses = lease::renew_leases(etcd, &requests).await?;
            LazyMessage::from(
                responses
                    .iter()
                    .flat_map(Message::encode_length_delimited_to_vec)
                    .collect::<Vec<u8>>(),
            )
        }
    })
}

/// Converts a set of keys to etcd's `key` and `range_end`.
pub(super) fn bounds_of(keys: Keys) -> (Bytes, Bytes) {
    let zero = || Bytes::from_static(&[0]);
    match keys {
        Keys::One(key) => (key, Bytes::new()),
        Keys::Between(key, end) => (key, end),
        Keys::From(key) if key.is_empty() => (zero(), zero()),
        Keys::From(key) => (key, zero()),
    }
}

impl Cluster {
    fn random_etcd_request(&mut self, random: &mut Random, is_limited: bool) -> EtcdRequest {
        self.messages += 1;
        let (number, newest) = (self.messages, self.world.checkers.map_revision());
        let settings = &self.world.settings;
        // Leave a gap, because a compaction before the upgrade names the previous revision.
        let compaction = (newest + 1).saturating_sub(random.below(4));
        let may_compact =
            settings.has_compactions && !is_limited && compaction > self.compacted + 2;
        if settings.has_leases && random.below(if is_limited { 2 } else { 4 }) == 0 {
            return self.random_lease_request(random);
        }
        match random.below(24) {
            4 if may_compact => {
                self.compacted = compaction;
                EtcdRequest::Compact(CompactionRequest {
                    revision: compaction.cast_signed(),
                    physical: false,
                })
            }
            0..9 => {
                // The result is sometimes a future revision.
                let revision =
                    pick(random, [0, 0, 1]) * (newest + 1).saturating_sub(random.below(12));
                let range = RangeRequest {
                    revision: revision.cast_signed(),
                    ..random_range(random, newest)
                };
                EtcdRequest::Kv(Request::RequestRange(range))
            }
            9 => {
                let RangeRequest { key, range_end, limit, keys_only, .. } =
                    random_range(random, newest);
                EtcdRequest::RangeStream(RangeRequest {
                    key,
                    range_end,
                    limit,
                    keys_only,
                    ..Default::default()
                })
            }
            10..13 => EtcdRequest::Kv(Request::RequestTxn(read_only_txn(random, newest, true))),
            13..17 => EtcdRequest::Kv(random_put(random, number, 0)),
            17 => {
                let range_end = format!("yard/{}-{number}", 1 + random.below(5)).into();
                let delete =
                    DeleteRangeRequest { key: random_key(random), range_end, prev_kv: true };
                EtcdRequest::Kv(Request::RequestDeleteRange(delete))
            }
            _ => EtcdRequest::Kv(Request::RequestTxn(writing_txn(random, number, newest))),
        }
    }

    fn random_lease_request(&mut self, random: &mut Random) -> EtcdRequest {
        let (newest, unique) = (self.leases.cast_signed(), self.unique_lease_id());
        let id = (newest - random.below(3).cast_signed()).max(1);
        match random.below(8) {
            0..2 => EtcdRequest::Renew(
                [id, unique.cast_signed()].map(|id| LeaseKeepAliveRequest { id }),
            ),
            2 | 3 => {
                let id = self.world.checkers.lease_with_keys().map_or(id, u64::cast_signed);
                EtcdRequest::TimeToLive(LeaseTimeToLiveRequest { id, keys: true })
            }
            4 | 5 => EtcdRequest::Kv(random_put(random, unique, id)),
            choice => {
                // A revocation skips an ID, so that the same lease is never revoked twice.
                self.leases += 1;
                if choice == 6 && newest > 0 && random.below(2) == 0 {
                    EtcdRequest::Revoke(LeaseRevokeRequest { id: newest })
                } else {
                    EtcdRequest::Grant(LeaseGrantRequest {
                        id: newest + 1,
                        ttl: pick(random, [1, 3]),
                    })
                }
            }
        }
    }
}

/// Returns a read of the newest revision, often with a filter, an order or a limit.
fn random_range(random: &mut Random, newest: u64) -> RangeRequest {
    let keys = if random.below(3) == 0 { Keys::prefix("yard/") } else { random_keys(random) };
    let (key, range_end) = bounds_of(keys);
    let mut range = RangeRequest {
        key,
        range_end,
        limit: pick(random, [0, 0, 1, 3]),
        serializable: random.below(4) == 0,
        keys_only: random.below(6) == 0,
        count_only: random.below(12) == 0,
        ..Default::default()
    };
    let recent = newest.saturating_sub(random.below(9)).cast_signed();
    match random.below(8) {
        0 | 1 => {
            (range.sort_order, range.sort_target) = (random.below(3) as i32, random.below(5) as i32)
        }
        2 => range.min_mod_revision = recent,
        3 => range.max_create_revision = recent,
        _ => {}
    }
    range
}

fn random_put(random: &mut Random, number: u64, lease: i64) -> Request {
    let mut value = number.to_string().into_bytes();
    if random.below(3) == 0 {
        // These values differ only beyond the part that a sort keeps in memory.
        value.splice(..0, [b'0'; LARGE_VALUE_BYTES]);
    }
    let (key, prev_kv) = (random_key(random), random.below(2) == 0);
    Request::RequestPut(PutRequest {
        key,
        value: value.into(),
        lease,
        prev_kv,
        ..Default::default()
    })
}

fn random_compare(random: &mut Random, newest: u64) -> Compare {
    let recent = newest.saturating_sub(random.below(9)).cast_signed();
    let (target, operand) = match random.below(3) {
        0 => (CompareTarget::Version, TargetUnion::Version(random.below(4).cast_signed() - 1)),
        1 => (CompareTarget::Create, TargetUnion::CreateRevision(recent)),
        _ => (CompareTarget::Mod, TargetUnion::ModRevision(recent)),
    };
    let (result, key) = (random.below(4) as i32, random_key(random));
    Compare {
        result,
        target: target.into(),
        key,
        range_end: Bytes::new(),
        target_union: Some(operand),
    }
}

fn operations(requests: impl IntoIterator<Item = Request>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

fn read_only_txn(random: &mut Random, newest: u64, may_nest: bool) -> TxnRequest {
    let (key, range_end) = bounds_of(random_keys(random));
    let compare = vec![Compare { key, range_end, ..random_compare(random, newest) }];
    let mut branch = || {
        let mut requests = vec![Request::RequestRange(random_range(random, newest))];
        if may_nest && random.below(3) == 0 {
            requests.push(Request::RequestTxn(read_only_txn(random, newest, false)));
        }
        operations(requests)
    };
    TxnRequest { compare, success: branch(), failure: branch() }
}

/// Returns a transaction that reads between its writes. Some read so much that the handler has to get
/// the rest from the history.
fn writing_txn(random: &mut Random, number: u64, newest: u64) -> TxnRequest {
    let mut success = vec![random_put(random, number, 0)];
    for _ in 0..random.below(4) {
        let request = match random.below(4) {
            0 => random_put(random, number, 0),
            1 => {
                let (key, range_end) = bounds_of(random_keys(random));
                Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true })
            }
            _ => Request::RequestRange(random_range(random, newest)),
        };
        success.insert(random.below(success.len() as u64 + 1) as usize, request);
    }
    if random.below(6) == 0 {
        let (key, range_end) = bounds_of(Keys::prefix("yard/"));
        let all = Request::RequestRange(RangeRequest { key, range_end, ..Default::default() });
        if random.below(3) == 0 {
            // Only a deletion without an end may precede a put of the same key.
            let (key, range_end) = bounds_of(Keys::From(random_key(random)));
            let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
            success.splice(..0, [Request::RequestDeleteRange(delete), all.clone()]);
        }
        success.splice(..0, vec![all.clone(); 12]);
        success.push(all);
    }
    let compare = (0..random.below(2)).map(|_| random_compare(random, newest)).collect();
    let failure = operations([Request::RequestRange(random_range(random, newest))]);
    TxnRequest { compare, success: operations(success), failure }
}
