//! Checks the responses of etcd's KV and Lease services against a model of etcd.
//!
//! Each response names a revision, and [`super::map`] knows the keys at every revision. So no search is
//! needed to check linearizability:
//!
//! - `etcd responses`: the response is what etcd would return at that revision, field by field. If the
//!   call wrote, the revision has exactly its changes. An error has a cause.
//! - `linearizability`: the revision is not older than any that a client had seen when the call began.
//! - `read your writes`: a serializable read is not older than the last write on its connection.
//! - `authority`: at some time during a read, its user had permission for all its keys.
//!
//! The model works on etcd's own messages, and shares no code with the handlers.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use prost::Message;
use raftwright_core::Index;
use raftwright_handlers::messages::compare::{CompareResult, TargetUnion};
use raftwright_handlers::messages::range_request::{SortOrder, SortTarget};
use raftwright_handlers::messages::request_op::Request;
use raftwright_handlers::messages::response_op::Response;
use raftwright_handlers::messages::{
    CompactionRequest, CompactionResponse, Compare, DeleteRangeResponse, KeyValue,
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
    PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};
use raftwright_handlers::{Code, Status};
use raftwright_store::{Keys, StoreRejection};

use super::map::{MapModel, selects_key};
use super::{Checkers, NamedCheckResult};
use crate::probes::Probe;

const RESPONSES: &str = "etcd responses";

/// A request of a simulated etcd client.
#[derive(Clone, Debug)]
pub(crate) enum EtcdRequest {
    /// A range, a put, a deletion or a transaction.
    Kv(Request),
    RangeStream(RangeRequest),
    Compact(CompactionRequest),
    Grant(LeaseGrantRequest),
    Revoke(LeaseRevokeRequest),
    Renew([LeaseKeepAliveRequest; 2]),
    TimeToLive(LeaseTimeToLiveRequest),
}

/// A call in progress, and what was known when it began.
#[derive(Debug)]
pub(crate) struct StartedCall {
    request: EtcdRequest,
    is_limited: bool,
    /// The highest log index that any client had seen.
    seen: Index,
    /// The applied index of the call's member.
    applied: Index,
    /// The revision of the last write on the call's connection.
    written: u64,
}

/// The keys during one call.
struct State<'a> {
    map: &'a MapModel,
    keys: BTreeMap<Bytes, KeyValue>,
    /// The revision before the call.
    before: i64,
    has_changed: bool,
}

fn keys_of(key: &Bytes, range_end: &Bytes) -> Keys {
    match &**range_end {
        [] => Keys::One(key.clone()),
        [0] => Keys::From(key.clone()),
        _ => Keys::Between(key.clone(), range_end.clone()),
    }
}

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..Default::default() })
}

fn revision_of(header: Option<ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision.cast_unsigned())
}

fn decode<M: Message + Default>(bytes: impl Buf) -> Result<M, (&'static str, String)> {
    M::decode(bytes).map_err(|error| (RESPONSES, format!("is malformed: {error}")))
}

/// Adds the ranges that a request may read to `ranges`, and the keys that it compares to `compared`.
fn add_reads<'a>(
    request: &'a Request,
    ranges: &mut Vec<&'a RangeRequest>,
    compared: &mut Vec<Keys>,
) {
    match request {
        Request::RequestRange(range) => ranges.push(range),
        Request::RequestTxn(txn) => {
            compared.extend(txn.compare.iter().map(|it| keys_of(&it.key, &it.range_end)));
            for request in
                txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
            {
                add_reads(request, ranges, compared);
            }
        }
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => {}
    }
}

fn may_write(request: &Request) -> bool {
    match request {
        Request::RequestRange(_) => false,
        Request::RequestTxn(txn) => {
            txn.success.iter().filter_map(|op| op.request.as_ref()).any(may_write)
        }
        Request::RequestPut(_) | Request::RequestDeleteRange(_) => true,
    }
}

impl<'a> State<'a> {
    fn at(map: &'a MapModel, revision: u64) -> Self {
        let mut keys = BTreeMap::new();
        for record in map.records_at(&Keys::ALL, revision) {
            let key = Bytes::copy_from_slice(record.key());
            let value = KeyValue {
                key: key.clone(),
                create_revision: record.create_revision().cast_signed(),
                mod_revision: record.mod_revision().cast_signed(),
                version: record.version().cast_signed(),
                value: Bytes::copy_from_slice(record.value()),
                lease: record.lease().cast_signed(),
            };
            keys.insert(key, value);
        }
        Self { map, keys, before: revision.cast_signed(), has_changed: false }
    }

    fn header(&self) -> Option<ResponseHeader> {
        header(self.before + i64::from(self.has_changed))
    }

    fn select(&self, key: &Bytes, range_end: &Bytes) -> Vec<KeyValue> {
        let keys = keys_of(key, range_end);
        self.keys.values().filter(|it| selects_key(&keys, &it.key)).cloned().collect()
    }

    fn run(&mut self, request: &Request) -> Response {
        match request {
            Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
            Request::RequestPut(put) => {
                let (old, revision) = (self.keys.remove(&put.key), self.before + 1);
                let new = KeyValue {
                    key: put.key.clone(),
                    create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
                    mod_revision: revision,
                    version: old.as_ref().map_or(1, |old| old.version + 1),
                    value: put.value.clone(),
                    lease: put.lease,
                };
                self.keys.insert(put.key.clone(), new);
                self.has_changed = true;
                Response::ResponsePut(PutResponse {
                    header: self.header(),
                    prev_kv: old.filter(|_| put.prev_kv),
                })
            }
            Request::RequestDeleteRange(delete) => {
                let old = self.select(&delete.key, &delete.range_end);
                self.keys.retain(|_, it| !old.contains(it));
                self.has_changed |= !old.is_empty();
                let (header, deleted) = (self.header(), old.len() as i64);
                let prev_kvs = if delete.prev_kv { old } else { Vec::new() };
                Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs })
            }
            Request::RequestTxn(txn) => Response::ResponseTxn(self.txn(txn)),
        }
    }

    /// Runs a transaction. Like a nested one in etcd, its response has no revision.
    fn txn(&mut self, txn: &TxnRequest) -> TxnResponse {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let requests = branch.iter().filter_map(|op| op.request.as_ref());
        let responses = requests.map(|request| ResponseOp { response: Some(self.run(request)) });
        TxnResponse { header: header(0), succeeded, responses: responses.collect() }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self.select(&compare.key, &compare.range_end);
        if found.is_empty() {
            found.push(KeyValue::default());
        }
        found.iter().all(|it| {
            let ordering = match compare.target_union {
                Some(TargetUnion::Version(version)) => it.version.cmp(&version),
                Some(TargetUnion::CreateRevision(revision)) => it.create_revision.cmp(&revision),
                Some(TargetUnion::ModRevision(revision)) => it.mod_revision.cmp(&revision),
                _ => unreachable!("clients compare only versions and revisions"),
            };
            match compare.result() {
                CompareResult::Equal => ordering.is_eq(),
                CompareResult::NotEqual => ordering.is_ne(),
                CompareResult::Greater => ordering.is_gt(),
                CompareResult::Less => ordering.is_lt(),
            }
        })
    }

    fn range(&self, range: &RangeRequest) -> RangeResponse {
        let mut kvs = match range.revision {
            0 => self.select(&range.key, &range.range_end),
            old => State::at(self.map, old.cast_unsigned()).select(&range.key, &range.range_end),
        };
        let count = kvs.len() as i64;
        kvs.retain(|it| {
            !range.count_only
                && it.mod_revision >= range.min_mod_revision
                && (range.max_create_revision == 0
                    || it.create_revision <= range.max_create_revision)
        });
        // The sort is stable, so equal records stay in the order of their keys.
        kvs.sort_by(|left, right| {
            let ordering: Ordering = match range.sort_target() {
                SortTarget::Key => left.key.cmp(&right.key),
                SortTarget::Version => left.version.cmp(&right.version),
                SortTarget::Create => left.create_revision.cmp(&right.create_revision),
                SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
                SortTarget::Value => left.value.cmp(&right.value),
            };
            if range.sort_order() == SortOrder::Descend { ordering.reverse() } else { ordering }
        });
        let more = range.limit > 0 && kvs.len() > range.limit as usize;
        if more {
            kvs.truncate(range.limit as usize);
        }
        for it in kvs.iter_mut().filter(|_| range.keys_only) {
            it.value.clear();
            if range.sort_target() != SortTarget::Value {
                it.lease = 0;
            }
        }
        RangeResponse { header: self.header(), kvs, more, count }
    }
}

impl Checkers {
    /// Records the start of a call on a member with the index `applied`. `written` is the revision of
    /// the last write on the same connection.
    pub(crate) const fn etcd_call_started(
        &self,
        request: EtcdRequest,
        is_limited: bool,
        applied: Index,
        written: u64,
    ) -> StartedCall {
        StartedCall { request, is_limited, seen: self.history.newest, applied, written }
    }

    /// Checks an encoded response. Returns its revision if the call wrote keys, and otherwise 0.
    pub(crate) fn check_etcd_response(&mut self, call: &StartedCall, response: Bytes) -> u64 {
        self.probe(Probe::EtcdAnswered);
        self.check_encoded_response(call, response).unwrap_or_else(|(checker, what)| {
            self.fail(
                checker,
                format!("the response to {:.2000} {what:.4000}", format!("{:?}", call.request)),
            );
            0
        })
    }

    fn check_encoded_response(
        &mut self,
        call: &StartedCall,
        mut bytes: Bytes,
    ) -> Result<u64, (&'static str, String)> {
        let wrong = |response: &dyn std::fmt::Debug| Err((RESPONSES, format!("is {response:?}")));
        match &call.request {
            EtcdRequest::Kv(request) => {
                let response = match request {
                    Request::RequestRange(_) => Response::ResponseRange(decode(bytes)?),
                    Request::RequestPut(_) => Response::ResponsePut(decode(bytes)?),
                    Request::RequestDeleteRange(_) => Response::ResponseDeleteRange(decode(bytes)?),
                    Request::RequestTxn(_) => Response::ResponseTxn(decode(bytes)?),
                };
                return self.check_kv_response(call, request, response);
            }
            EtcdRequest::RangeStream(range) => {
                // Protobuf merges concatenated messages.
                let mut merged = Vec::new();
                while bytes.len() >= 5 {
                    bytes.advance(1);
                    let length = (bytes.get_u32() as usize).min(bytes.len());
                    merged.extend(bytes.split_to(length));
                }
                let all =
                    decode::<RangeStreamResponse>(&merged[..])?.range_response.unwrap_or_default();
                let request = Request::RequestRange(range.clone());
                return self.check_kv_response(call, &request, Response::ResponseRange(all));
            }
            EtcdRequest::Compact(request) => {
                let response: CompactionResponse = decode(bytes)?;
                if !self.applied.map.was_compacted_at(request.revision.cast_unsigned()) {
                    return wrong(&response);
                }
            }
            EtcdRequest::Grant(request) => {
                let response: LeaseGrantResponse = decode(bytes)?;
                if (response.id, response.ttl) != (request.id, request.ttl.max(2)) {
                    return wrong(&response);
                }
            }
            EtcdRequest::Revoke(request) => {
                let response: LeaseRevokeResponse = decode(bytes)?;
                if self.has_lease(request.id.cast_unsigned()) {
                    return wrong(&response);
                }
            }
            EtcdRequest::Renew(requests) => {
                let mut next = || {
                    LeaseKeepAliveResponse::decode_length_delimited(&mut bytes).unwrap_or_default()
                };
                let responses = [next(), next()];
                // The second lease never exists.
                if responses.map(|it| it.id) != requests.map(|it| it.id) || responses[1].ttl != 0 {
                    return wrong(&responses);
                }
            }
            EtcdRequest::TimeToLive(request) => {
                self.check_time_to_live(call, request, &decode(bytes)?)?
            }
        }
        Ok(0)
    }

    fn check_time_to_live(
        &self,
        call: &StartedCall,
        request: &LeaseTimeToLiveRequest,
        response: &LeaseTimeToLiveResponse,
    ) -> NamedCheckResult {
        let (map, revision) = (&self.applied.map, revision_of(response.header));
        if revision < map.revision_at(call.seen) {
            return Err(("linearizability", format!("is stale: {response:?}")));
        }
        let attached =
            State::at(map, revision).keys.into_values().filter(|it| it.lease == request.id);
        let keys: Vec<Bytes> = attached.map(|it| it.key).filter(|_| response.ttl >= 0).collect();
        if response.keys != keys {
            return Err((
                RESPONSES,
                format!("is {response:?}, but the lease has the keys {keys:?}"),
            ));
        }
        let keys: Vec<Keys> = keys.into_iter().map(Keys::One).collect();
        if call.is_limited && !self.authority.may_have_read(call.seen, &keys) {
            return Err(("authority", format!("reveals keys without permission: {response:?}")));
        }
        Ok(())
    }

    fn check_kv_response(
        &mut self,
        call: &StartedCall,
        request: &Request,
        mut response: Response,
    ) -> Result<u64, (&'static str, String)> {
        let revision = match &mut response {
            Response::ResponseRange(it) => revision_of(it.header),
            Response::ResponsePut(it) => revision_of(it.header),
            Response::ResponseDeleteRange(it) => revision_of(it.header),
            Response::ResponseTxn(it) => revision_of(std::mem::replace(&mut it.header, header(0))),
        };
        let map = &self.applied.map;
        let explain = |before: u64| {
            let mut state = State::at(map, before);
            let expected = state.run(request);
            let is_right = expected == response
                && state.has_changed == (before < revision)
                && state.keys == State::at(map, revision).keys;
            if is_right { Ok(before) } else { Err(Box::new(expected)) }
        };
        if !(1..=map.revision()).contains(&revision) {
            return Err((RESPONSES, format!("has the unknown revision {revision}")));
        }
        let before = match explain(revision) {
            Err(_) if may_write(request) && revision > 1 => explain(revision - 1),
            result => result,
        };
        let before = before.map_err(|expected| {
            (RESPONSES, format!("is {:.2000}, expected {expected:?}", format!("{response:?}")))
        })?;

        let (mut ranges, mut read) = (Vec::new(), Vec::new());
        add_reads(request, &mut ranges, &mut read);
        let is_local = !may_write(request) && ranges.iter().all(|range| range.serializable);
        let since = if is_local { call.applied } else { call.seen };
        if !is_local && before < map.revision_at(call.seen) {
            let what =
                format!("is at revision {before}, but a client had seen index {}", call.seen);
            return Err(("linearizability", what));
        }
        if before < call.written {
            let what =
                format!("is at revision {before}, but the client had written {}", call.written);
            return Err(("read your writes", what));
        }
        let oldest = map.oldest_revision(since);
        let is_gone = |old: u64| {
            old > revision || oldest > 1 && (1..=oldest).contains(&old) && old < revision
        };
        if ranges.iter().any(|range| is_gone(range.revision.cast_unsigned())) {
            return Err((RESPONSES, format!("is at {revision}, with a history after {oldest}")));
        }
        // A write is checked when it is applied.
        read.extend(ranges.iter().map(|range| keys_of(&range.key, &range.range_end)));
        if call.is_limited && !may_write(request) && !self.authority.may_have_read(since, &read) {
            return Err(("authority", "reveals keys without permission".into()));
        }
        self.history.index_reported(map.index_of(revision));
        if ranges.iter().any(|range| (1..revision).contains(&range.revision.cast_unsigned())) {
            self.probe(Probe::EtcdOlderRevision);
        }
        Ok(if may_write(request) { revision } else { 0 })
    }

    /// Checks that a call has failed for a reason.
    pub(crate) fn check_etcd_error(&mut self, call: &StartedCall, status: &Status) {
        let (map, text) = (&self.applied.map, &status.text);
        let (wanted, is_local) = match &call.request {
            EtcdRequest::Kv(Request::RequestRange(range)) => {
                (range.revision.cast_unsigned(), range.serializable)
            }
            EtcdRequest::Compact(request) => (request.revision.cast_unsigned(), false),
            _ => (0, false),
        };
        let slack = u64::from(matches!(call.request, EtcdRequest::Compact(_)));
        let has_cause = match status.code {
            _ if is_unreadable(status) => return self.check_unreadable(&call.request),
            Code::OutOfRange if text.contains("future") => {
                wanted > if is_local { call.written } else { map.revision_at(call.seen) }
            }
            Code::OutOfRange => {
                (1..=map.oldest_revision(Index(u64::MAX)) + slack).contains(&wanted)
            }
            Code::PermissionDenied => call.is_limited,
            Code::InvalidArgument => text.contains("duplicate key"),
            Code::NotFound => !matches!(&call.request, EtcdRequest::Kv(Request::RequestRange(_))),
            // The member is unavailable, full or not upgraded. The outcome of a write has been checked.
            Code::Unavailable | Code::ResourceExhausted | Code::FailedPrecondition => true,
            Code::DataLoss => self.verification.had_wrong_state(),
            Code::Internal => text.starts_with("applied, but"),
            _ => false,
        };
        if status.code == Code::OutOfRange && text.contains("compacted") {
            self.probe(Probe::EtcdCompacted);
        }
        if !has_cause {
            self.fail(
                RESPONSES,
                format!("{:.2000} failed with {status:?}", format!("{:?}", call.request)),
            );
        }
    }
}

/// Returns `true` if the error blames the member's disk.
pub(super) fn is_unreadable(status: &Status) -> bool {
    status.text.contains(&StoreRejection::Unreadable.to_string())
        || status.text.contains("cannot read the response from its disk")
        || status.text.contains("do not match their lengths")
}
