//! The service KV: reads, writes and compaction.

pub(crate) mod range;
pub(crate) mod range_stream;
mod read_only_txn;
pub(crate) mod txn;

use bytes::Bytes;
use raftwright_protocol::Consistency;
use raftwright_store::{Answer, Command, Done, Keys, Record, Refusal, Txn};

use crate::message::Message;
use crate::messages::request_op::Request;
use crate::messages::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, KeyValue, PutRequest, PutResponse,
    RangeRequest,
};
use crate::services::Etcd;
use crate::services::kv::txn::{PREV_KVS, Results, add_operation};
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

impl Etcd {
    pub(crate) async fn put(&self, request: PutRequest) -> Result<Message, Status> {
        let keeps = request.ignore_value || request.ignore_lease;
        if request.lease == 0 && !request.prev_kv && !keeps && !request.key.is_empty() {
            // The store applies this command without decoding it.
            let put = Txn::put(request.key, request.value);
            let revision = self.run(Command::Txn(put)).await?.0;
            return Ok(Message::of(&PutResponse {
                header: self.header(revision).await?,
                prev_kv: None,
            }));
        }
        let (revision, mut results) =
            self.run_operation(&Request::RequestPut(request.clone())).await?;
        Ok(results.put(&request, self.header(revision).await?))
    }

    pub(crate) async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<Message, Status> {
        let operation = Request::RequestDeleteRange(request.clone());
        let (revision, mut results) = self.run_operation(&operation).await?;
        let header = self.header(revision).await?;
        match results.0.as_mut_slice() {
            // The answer to a command has only the first of many deleted values.
            [Done::Got(old), ..] if old.more => old.records = Vec::new(),
            _ => return Ok(results.delete_range(&request, |_| header)),
        }
        let mut message = results.delete_range(&request, |_| header);
        let DeleteRangeRequest { key, range_end, .. } = request;
        let revision = revision - 1;
        let before =
            RangeRequest { key, range_end, revision: revision.cast_signed(), ..Default::default() };
        let text = "applied: the keys are deleted, but their previous values cannot be read; do not send the \
                    request again";
        let (_, all) =
            self.find(&before).await.map_err(|_| Status::refusal(Code::Internal, text))?;
        message.shared_at = Some(revision);
        Ok(message.with_records(PREV_KVS, all.records))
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
        let [newest, _, compacted] = self.revisions(Consistency::Linearizable).await?;
        if wanted > newest {
            return Err(Refusal::Future { revision: newest }.into());
        }
        let command = if wanted <= compacted {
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
