//! The service KV: reads, writes and compaction.

pub(crate) mod txn;

use std::cmp::Ordering;
use std::mem;

use bytes::Bytes;
use raftwright::users::Access;
use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    Answer, Command, Done, Found, Keys, Only, Query, Range, Record, Refusal, Store, Txn,
};

use crate::messages::range_request::{SortOrder, SortTarget};
use crate::messages::request_op::Request;
use crate::messages::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use crate::services::Etcd;
use crate::services::kv::txn::{Results, add_operation};
use crate::status::{Code, Status};

/// Returns the keys that a request names by a key and the end of a range.
pub(crate) fn keys_of(key: &Bytes, range_end: &Bytes) -> Result<Keys, Status> {
    if key.is_empty() {
        return Err(Status::key_not_provided());
    }
    Ok(match &**range_end {
        [] => Keys::One(key.clone()),
        [0] => Keys::From(key.clone()),
        _ => Keys::Between(key.clone(), range_end.clone()),
    })
}

pub(crate) fn key_value(record: &Record) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(record.key()),
        create_revision: record.create_revision().cast_signed(),
        mod_revision: record.mod_revision().cast_signed(),
        version: record.version().cast_signed(),
        value: Bytes::copy_from_slice(record.value()),
        lease: record.lease().cast_signed(),
    }
}

/// Returns `true` if the records have to be sorted or filtered after they were read.
fn needs_selection(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let is_sorted =
        request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    !is_sorted || filters.iter().any(|revision| *revision != 0)
}

/// Returns the read that finds the records for a request.
pub(crate) fn range_of(request: &RangeRequest) -> Result<Range, Status> {
    let keys = keys_of(&request.key, &request.range_end)?;
    if !SortOrder::is_valid(request.sort_order) || !SortTarget::is_valid(request.sort_target) {
        return Err(Status::new(Code::InvalidArgument, "invalid sort option"));
    }
    let needs_values = request.sort_target() == SortTarget::Value;
    let only = match (request.count_only, request.keys_only) {
        (true, _) => Only::Count,
        (_, true) if !needs_values => Only::Keys,
        _ => Only::All,
    };
    let limit = if needs_selection(request) { 0 } else { request.limit.max(0).cast_unsigned() };
    let revision = request.revision.max(0).cast_unsigned();
    Ok(Range { keys, revision, limit, only })
}

/// Sorts and filters the records that [`range_of`] found.
pub(crate) fn range_response(request: &RangeRequest, found: &Found) -> RangeResponse {
    let count = found.count.cast_signed();
    let mut records: Vec<&Record> = found.records.iter().collect();
    let mut more = found.more;
    if needs_selection(request) {
        // Only the answer to a transaction can be cut. The first of some records may not be the first of all.
        if more {
            records.clear();
        }
        let is_between = |revision: u64, min: i64, max: i64| {
            let revision = revision.cast_signed();
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        records.retain(|record| {
            let (modified, created) = (record.mod_revision(), record.create_revision());
            is_between(modified, request.min_mod_revision, request.max_mod_revision)
                && is_between(created, request.min_create_revision, request.max_create_revision)
        });
        let target = request.sort_target();
        // In both directions, equal records stay in the order of their keys.
        match request.sort_order() {
            SortOrder::Descend => records.sort_by(|left, right| compare(target, right, left)),
            _ => records.sort_by(|left, right| compare(target, left, right)),
        }
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        if let Some(limit) = limit.filter(|limit| *limit < records.len()) {
            records.truncate(limit);
            more = true;
        }
    }
    let mut kvs: Vec<KeyValue> = records.into_iter().map(key_value).collect();
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResponse { header: None, kvs, more, count }
}

fn compare(target: SortTarget, left: &Record, right: &Record) -> Ordering {
    let by = |of: fn(&Record) -> u64| of(left).cmp(&of(right));
    match target {
        SortTarget::Key => left.key().cmp(right.key()),
        SortTarget::Version => by(Record::version),
        SortTarget::Create => by(Record::create_revision),
        SortTarget::Mod => by(Record::mod_revision),
        SortTarget::Value => left.value().cmp(right.value()),
    }
}

pub(crate) fn read_range(store: &Store, range: &Range) -> Result<(u64, Found), Refusal> {
    // The newest revision can always be read, even if the history has no changes any more.
    if range.revision != 0 && range.revision < compacted_revision(store).min(store.revision()) {
        return Err(Refusal::Compacted { oldest: store.oldest_revision() });
    }
    match store.ask(&Query::Range(range.clone())) {
        Answer::Range { revision, found } => Ok((revision, found)),
        Answer::Refused(refusal) => Err(refusal),
        _ => Err(Refusal::Malformed),
    }
}

impl Etcd {
    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        let consistency =
            if request.serializable { Consistency::Local } else { Consistency::Linearizable };
        let range = range_of(&request)?;
        if request.serializable {
            self.apply_own_writes().await?;
        }
        let read = self.node.read(consistency, |store| read_range(store, &range)).await?;
        self.check_access(Access::Read, &range.keys)?;
        let (revision, found) = read?;
        let found = self.read_rest(range, revision, found).await?;
        let header = self.header(revision).await?;
        Ok(RangeResponse { header, ..range_response(&request, &found) })
    }

    /// Completes the first page of a range. A large answer is read in pages, so that no read delays commands for
    /// long.
    async fn read_rest(
        &self,
        mut range: Range,
        revision: u64,
        mut found: Found,
    ) -> Result<Found, Status> {
        while let Some(rest) = range.rest(revision, &found) {
            range = rest;
            let read =
                self.node.read(Consistency::Local, |store| read_range(store, &range)).await?;
            let (_, page) = read?;
            found.records.extend(page.records);
            found.more = page.more;
        }
        Ok(found)
    }

    pub(crate) async fn put(&self, request: PutRequest) -> Result<PutResponse, Status> {
        let keeps = request.ignore_value || request.ignore_lease;
        if request.lease == 0 && !request.prev_kv && !keeps && !request.key.is_empty() {
            // The store applies this command without decoding it.
            let put = Txn::put(request.key, request.value);
            let revision = self.run(Command::Txn(put)).await?.0;
            return Ok(PutResponse { header: self.header(revision).await?, prev_kv: None });
        }
        let (revision, mut results) =
            self.run_operation(&Request::RequestPut(request.clone())).await?;
        let response = results.put(&request);
        Ok(PutResponse { header: self.header(revision).await?, ..response })
    }

    pub(crate) async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let keys = keys_of(&request.key, &request.range_end)?;
        let operation = Request::RequestDeleteRange(request.clone());
        let (revision, mut results) = self.run_operation(&operation).await?;
        // The answer to a command has only the first of many deleted values.
        if let [Done::Got(old), ..] = results.0.as_mut_slice()
            && old.more
        {
            let rest = async {
                self.node.ready().await?;
                self.read_rest(Range::of(keys), revision - 1, mem::take(old)).await
            };
            let text = "applied: the keys are deleted, but their previous values cannot be read; do not \
                        send the request again";
            let all = rest.await.map_err(|_| Status::refusal(Code::Internal, text))?;
            *old = all;
        }
        let response = results.delete_range(&request);
        Ok(DeleteRangeResponse { header: self.header(revision).await?, ..response })
    }

    async fn run_operation(&self, operation: &Request) -> Result<(u64, Results), Status> {
        let mut txn = Txn::default();
        add_operation(operation, &mut txn.success)?;
        let (revision, _, results) = self.run(Command::Txn(txn)).await?;
        Ok((revision, results))
    }

    /// Runs a transaction. Returns the revision, `true` if all conditions held, and the results.
    pub(crate) async fn run(&self, command: Command) -> Result<(u64, bool, Results), Status> {
        match self.write(command).await? {
            Answer::Txn { revision, succeeded, done } => {
                Ok((revision, succeeded, Results(done.into_iter())))
            }
            _ => Err(Refusal::Malformed.into()),
        }
    }

    /// Removes the history before a revision. Its own changes can still be watched.
    pub(crate) async fn compact(
        &self,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        let wanted = request.revision.max(0).cast_unsigned();
        let read = |store: &Store| (store.revision(), compacted_revision(store));
        let (newest, compacted) = self.node.read(Consistency::Linearizable, read).await?;
        if wanted > newest {
            return Err(Refusal::Future { revision: newest }.into());
        }
        // A watch from `wanted` needs the values before it, so the store keeps one more revision than etcd names.
        let command = if wanted == newest && self.is_out_of_space().await? {
            // Those values may be all that fills the store, and no later write could move the revision on.
            Command::Compact(wanted)
        } else if wanted <= compacted {
            return Err(Refusal::Compacted { oldest: compacted }.into());
        } else if wanted > 2 {
            Command::Compact(wanted - 1)
        } else {
            // Revision 1 is the empty store: up to 2 there is nothing to remove, and only the number is recorded.
            Command::MarkCompacted(wanted)
        };
        self.write(command).await?;
        // The next watch at this member must find the history compacted.
        self.node.ready().await.map_err(|_| Status::timed_out())?;
        Ok(CompactionResponse { header: self.header(newest).await? })
    }
}
