//! Queues of clients that wait for a lock or an election. As in etcd's clients, each client has a key
//! `NAME/LEASE`, and the oldest key is the first in the queue.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_protocol::users::end_of_prefix;
use raftwright_store::{
    Command, Compare, Done, Is, KEY_BYTES_MAX, Keys, Op, Range, Refusal, Store, Test, Txn,
};
use tokio::sync::{oneshot, watch};

use crate::convert::key_value;
use crate::messages::range_request::{SortOrder, SortTarget};
use crate::messages::{KeyValue, LeaseGrantRequest, RangeRequest, ResponseHeader};
use crate::services::Etcd;
use crate::services::health::Phase;
use crate::services::kv::{KvService, TxnOutcome};
use crate::services::lease::LeaseService;
use crate::status::{Code, Status};

/// Seconds of the lease for a request that names none, as in etcd.
const TTL: i64 = 60;

/// Memory of the task that waits in a queue.
const TASK_BYTES: usize = 8 * 1024;

/// Place in a queue.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) key: Bytes,
    /// Revision that created the key.
    pub(crate) created: i64,
    pub(crate) lease: i64,
}

/// The first place in a queue, and the header of the response.
type Turn = (Place, Option<ResponseHeader>);

/// Returns an error that has no code in etcd.
pub(crate) fn failure(text: &str) -> Status {
    Status::with_text(Code::Unknown, text.into())
}

/// Returns the request for the keys of a queue.
pub(crate) fn queue_range(name: &Bytes) -> RangeRequest {
    let key: Bytes = [name, &b"/"[..]].concat().into();
    let range_end = end_of_prefix(&key).unwrap_or_default();
    RangeRequest { key, range_end, sort_target: SortTarget::Create.into(), ..Default::default() }
}

/// The queues of all locks and elections, with the rights of one caller.
pub(crate) struct Queues<'a> {
    pub(crate) etcd: &'a Arc<Etcd>,
}

impl Queues<'_> {
    /// Joins a queue and waits for the first place. Returns it, and the header of the response. If the
    /// caller stops waiting, the key is deleted.
    pub(crate) async fn wait_for_turn(
        &self,
        name: Bytes,
        lease: i64,
        value: Bytes,
    ) -> Result<Turn, Status> {
        let (caller, result) = oneshot::channel();
        let etcd = Arc::clone(self.etcd);
        // The task outlives a call that is cancelled.
        let charge = self.etcd.charge(TASK_BYTES + name.len() + value.len())?;
        tokio::spawn(async move {
            let _charge = charge;
            Queues { etcd: &etcd }.wait_for_caller(&name, lease, value, caller).await;
        });
        result.await.unwrap_or_else(|_| Err(Status::timed_out()))
    }

    /// Waits in a queue on behalf of a caller. Leaves it again unless the caller learns that it is the first.
    async fn wait_for_caller(
        &self,
        name: &Bytes,
        lease: i64,
        value: Bytes,
        mut caller: oneshot::Sender<Result<Turn, Status>>,
    ) {
        let place = match self.join_queue(name, lease, value).await {
            Ok(place) => place,
            Err(status) => {
                // The caller may have gone.
                let _sent = caller.send(Err(status));
                return;
            }
        };

        let turn = tokio::select! {
            turn = self.wait_until_first(name, &place) => Some(turn),
            () = caller.closed() => None,
            () = self.etcd.wait_for_phase(|phase| phase != Phase::Open) => Some(Err(Status::stopped())),
        };
        if let Some(turn) = turn {
            let is_first = turn.is_ok();
            let sent = caller.send(turn.map(|header| (place.clone(), header)));
            if is_first && sent.is_ok() {
                return;
            }
        }

        // If this fails, the key is deleted at the end of its lease.
        let _left = self.run_if_held(&place, Op::Delete(Keys::One(place.key.clone()))).await;
    }

    /// Creates the key of a place in a queue. If it exists, the same client repeats its request.
    async fn join_queue(&self, name: &Bytes, lease: i64, value: Bytes) -> Result<Place, Status> {
        // A refusal must come before the lease is granted. The id takes up to 16 digits after the slash.
        if name.len() + 17 > KEY_BYTES_MAX {
            return Err(Refusal::KeyTooLong.into());
        }
        let leases = LeaseService { etcd: self.etcd };
        let lease = match lease {
            0 => leases.grant_lease(LeaseGrantRequest { ttl: TTL, id: 0 }).await?.id,
            lease => lease,
        };

        let key = Bytes::from([name, format!("/{lease:x}").as_bytes()].concat());
        let put = Op::Update {
            key: key.clone(),
            value: Some(value.clone()),
            lease: Some(lease.cast_unsigned()),
        };
        let txn = Txn {
            compares: vec![Compare { key: key.clone(), test: Test::Created(Is::Equal, 0) }],
            success: vec![put.clone()],
            failure: vec![Op::Get(Range::of(Keys::One(key.clone())))],
        };
        let kv = KvService { etcd: self.etcd };
        let TxnOutcome { revision, succeeded: is_new, mut results } =
            kv.run(Command::Txn(txn)).await?;
        if is_new {
            return Ok(Place { key, created: revision.cast_signed(), lease });
        }

        // The client keeps its place, and only its value may change.
        let Some(Done::Got(found)) = results.0.next() else {
            return Err(Refusal::Malformed.into());
        };
        let record = found.records.first().ok_or(Refusal::Malformed)?;
        let place = Place { key, created: record.create_revision().cast_signed(), lease };
        if record.value() != value {
            self.run_if_held(&place, put).await?;
        }
        Ok(place)
    }

    /// Runs an operation if the key of a place still exists. Returns the revision, and `true` if it did.
    pub(crate) async fn run_if_held(&self, place: &Place, op: Op) -> Result<(u64, bool), Status> {
        let test = Test::Created(Is::Equal, place.created.cast_unsigned());
        let compares = vec![Compare { key: place.key.clone(), test }];
        let txn = Txn { compares, success: vec![op], failure: Vec::new() };
        let kv = KvService { etcd: self.etcd };
        let TxnOutcome { revision, succeeded: is_held, .. } = kv.run(Command::Txn(txn)).await?;
        Ok((revision, is_held))
    }

    /// Waits until no key of the queue is older than that of this place.
    async fn wait_until_first(
        &self,
        name: &Bytes,
        place: &Place,
    ) -> Result<Option<ResponseHeader>, Status> {
        let request = RangeRequest {
            limit: 2,
            sort_order: SortOrder::Descend.into(),
            max_create_revision: place.created,
            keys_only: true,
            ..queue_range(name)
        };
        let mut changes = self.etcd.subscribe_to_feed();
        loop {
            let kv = KvService { etcd: self.etcd };
            let (revision, found) = kv.find(&request).await?;
            let without_value = |record| KeyValue { value: Bytes::new(), ..key_value(record) };
            let kvs: Vec<KeyValue> = found.records.list().iter().map(without_value).collect();
            // The own key, and the one before it.
            match &kvs[..] {
                [own] if own.key == place.key => return self.etcd.header(revision).await,
                [own, _] if own.key == place.key => {
                    self.wait_for_change(&mut changes, &kvs).await?
                }
                _ => return Err(failure("mutex: session is expired")),
            }
        }
    }

    /// Waits until one of these keys is changed or deleted.
    pub(crate) async fn wait_for_change(
        &self,
        changes: &mut watch::Receiver<u64>,
        kvs: &[KeyValue],
    ) -> Result<(), Status> {
        loop {
            let view = Arc::new(self.etcd.read_own(Store::newest_view).await?);
            for kv in kvs {
                let key = kv.key.clone();
                let record =
                    self.etcd.read_view(&view, move |map, mode| map.get(&key, mode)).await?;
                if record
                    .is_none_or(|record| record.mod_revision() != kv.mod_revision.cast_unsigned())
                {
                    return Ok(());
                }
            }
            drop(view);
            changes.changed().await.map_err(|_| Status::timed_out())?;
        }
    }
}
