//! The wait queues behind the Lock and Election services.
//!
//! As in etcd's client library, each waiting client creates the key `NAME/LEASE`, with its lease ID
//! in hexadecimal. The key with the lowest creation revision is first in the queue. For example,
//! with three clients that want the lock `db`:
//!
//! ```text
//! key      created at revision
//! db/1f    10                    holds the lock
//! db/a4    12                    waits for db/1f
//! db/07    15                    waits for db/a4
//! ```
//!
//! Each client waits for a change to the key just ahead of it or to its own key, and then reads the
//! queue again. The keys are attached to their leases, so a client that crashes leaves the queue
//! when its lease expires.
//!
//! A call that fails deletes its key. But its client may have repeated the call on another member,
//! and got the lock with the same key, and any write of the first call can arrive late. Two rules keep
//! a failed call from deleting the key of a holder:
//!
//! - A repeated call writes the key again, unless it has been canceled by then. A call deletes the key
//!   only if it was the last to write it.
//! - A call that did not create the key deletes it only while it is not first in the queue.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftwright_handlers::kv::{self, TxnOutcome};
use raftwright_handlers::lease::grant_lease;
use raftwright_handlers::read::view::read_view;
use raftwright_handlers::status::{Code, Status};
use raftwright_handlers::watch::subscription::Subscription;
use raftwright_handlers::{Backend, decode_answer};
use raftwright_protocol::UserId;
use raftwright_protocol::users::end_of_prefix;
use raftwright_store::{
    Command, Compare, CompareOp, Done, KEY_BYTES_MAX, Keys, Range, Record, Store, StoreRejection,
    Test, Txn, TxnOp,
};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::messages::range_request::{SortOrder, SortTarget};
use crate::messages::{LeaderKey, LeaseGrantRequest, RangeRequest, ResponseHeader};
use crate::services::Call;
use crate::services::health::Phase;

/// TTL in seconds of the lease that is granted if a request specifies no lease. etcd uses the same
/// TTL.
const TTL: i64 = 60;

/// How long to wait before trying again to delete the key of a failed call.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);

/// Estimated memory use of the task that waits in a queue, in bytes.
const TASK_BYTES: usize = 8 * 1024;

/// A waiter or an observer holds the name of its queue this many times, in keys and range bounds.
pub(crate) const NAME_COPIES: usize = 6;

/// The entry that has reached the front of its queue, and the header for the response. An entry's
/// `rev` is the revision at which its key was created, which determines its position in the queue.
type Acquired = (LeaderKey, Option<ResponseHeader>);

/// Returns an error that etcd reports with the status code `Unknown`.
pub(crate) fn failure(text: &str) -> Status {
    Status::with_text(Code::Unknown, text.into())
}

/// Returns a range request for all keys of a queue, sorted by creation revision.
pub(crate) fn queue_range(name: &Bytes) -> RangeRequest {
    let key: Bytes = [name, &b"/"[..]].concat().into();
    let range_end = end_of_prefix(&key).unwrap_or_default();
    RangeRequest { key, range_end, sort_target: SortTarget::Create.into(), ..Default::default() }
}

/// Joins a queue and waits until the caller is first. If this future is dropped, the caller's
/// key is deleted.
pub(crate) async fn acquire(
    call: &Arc<Call>,
    name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<Acquired, Status> {
    let (caller, result) = oneshot::channel();
    let call = Arc::clone(call);
    // Wait in a separate task, which can still delete the key if the call is canceled.
    let charge = call.caller().charge(TASK_BYTES + NAME_COPIES * name.len() + value.len());
    tokio::spawn(async move {
        let _charge = charge;
        wait_for_caller(&call, &name, lease, value, caller).await;
    });
    result.await.unwrap_or_else(|_| Err(Status::timed_out()))
}

/// Waits in a queue on behalf of `caller`. Leaves the queue again unless the caller has been
/// told that it is first.
async fn wait_for_caller(
    call: &Arc<Call>,
    name: &Bytes,
    lease: i64,
    value: Bytes,
    mut caller: oneshot::Sender<Result<Acquired, Status>>,
) {
    let is_canceled = || caller.is_closed();
    let (entry, written) = match join_queue(call, name, lease, value, is_canceled).await {
        Ok(Some(joined)) => joined,
        Ok(None) => return,
        Err(status) => {
            // The call may have been canceled.
            let _sent = caller.send(Err(status));
            return;
        }
    };

    let outcome = tokio::select! {
        outcome = wait_until_first(call, &entry) => outcome,
        () = caller.closed() => return leave_queue(call, &entry, written).await,
        () = call.etcd().wait_for_phase(|phase| phase != Phase::Open) => {
            // Leave before responding, because the server exits once all calls have finished.
            leave_queue(call, &entry, written).await;
            // The call may have been canceled.
            let _sent = caller.send(Err(Status::stopped()));
            return;
        }
    };
    let is_first = outcome.is_ok();
    let sent = caller.send(outcome.map(|header| (entry.clone(), header)));
    if !is_first || sent.is_err() {
        leave_queue(call, &entry, written).await;
    }
}

/// Deletes the key of a failed call, which wrote it at the revision `written`, unless another
/// call may hold the lock with it.
async fn leave_queue(call: &Call, entry: &LeaderKey, written: u64) {
    let key = entry.key.clone();
    let mut txn = Txn {
        success: vec![TxnOp::Delete(Keys::One(key.clone()))],
        compares: vec![Compare { key, test: Test::Modified(CompareOp::Equal, written) }],
        failure: Vec::new(),
    };
    let created = entry.rev.cast_unsigned();
    if created != written {
        let RangeRequest { key, range_end, .. } = queue_range(&entry.name);
        let none_is_older = Box::new(Test::Created(CompareOp::Greater, created - 1));
        let test = Test::Range { end: Some(range_end), test: none_is_older };
        let failure = vec![TxnOp::Txn(Box::new(txn))];
        txn = Txn { compares: vec![Compare { key, test }], success: Vec::new(), failure };
    }
    // The client may keep its lease alive forever, so the key must go even if the cluster is
    // unavailable at the moment, if this member cannot apply the deletion, or if the user has
    // lost the permission for it.
    call.audit_before_waiting(&entry.key).await;
    let (command, mut node) = (Command::Txn(txn).encode(), call.node().clone());
    loop {
        // Each attempt has its own line, because one that has timed out may be the one that takes effect.
        let effects = call.etcd().observers.effects_of("Lock/Release", false);
        let call = Call::unnamed(Arc::clone(&call.connection), effects);
        call.note_effects(|effects| effects.proposed = Some(command.clone()));
        let response = node.append(command.clone()).await.map(|written| written.response);
        call.note_write(&response);
        let error = decode_answer(response).err();
        drop(call.respond(error.as_ref()));
        let Some(status) = error else { return };
        let is_temporary = matches!(status.code, Code::Unavailable | Code::ResourceExhausted);
        if !is_temporary && node.user() != UserId::ROOT {
            node = node.as_user(UserId::ROOT);
            continue;
        }
        let gives_up =
            !is_temporary || call.etcd().phase() != Phase::Open || call.node().has_ended();
        let next = if gives_up { "the key stays until its lease expires" } else { "trying again" };
        let why = format!("{}; {next}", status.text);
        call.etcd().log_limit.log_refusal("the release of a lock after a failed call", &why);
        if gives_up {
            return;
        }
        sleep(RELEASE_PAUSE).await;
    }
}

/// Creates the client's key in a queue. If the key already exists, the same client is repeating
/// its request, and keeps its position. Also returns the revision at which this call wrote the
/// key. Returns `None` if a repeated call was canceled before it wrote anything.
async fn join_queue(
    call: &Call,
    name: &Bytes,
    lease: i64,
    value: Bytes,
    is_canceled: impl Fn() -> bool,
) -> Result<Option<(LeaderKey, u64)>, Status> {
    // Check the key length first, so that a rejected request leaves no lease behind. The suffix
    // is a slash, a sign and up to 16 hexadecimal digits.
    if name.len() + 18 > KEY_BYTES_MAX {
        return Err(StoreRejection::KeyTooLong.into());
    }
    let lease = match lease {
        0 => grant_lease(call, LeaseGrantRequest { ttl: TTL, id: 0 }).await?.id,
        lease => lease,
    };

    let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
    let key = Bytes::from([name, suffix.as_bytes()].concat());
    let put =
        TxnOp::Update { key: key.clone(), value: Some(value), lease: Some(lease.cast_unsigned()) };
    let txn = Txn {
        compares: vec![Compare { key: key.clone(), test: Test::Created(CompareOp::Equal, 0) }],
        success: vec![put.clone()],
        failure: vec![TxnOp::Get(Range::of(Keys::One(key.clone())))],
    };
    loop {
        let TxnOutcome { revision, mut results, .. } = kv::run(call, txn.clone()).await?;
        let mut entry =
            LeaderKey { name: name.clone(), key: key.clone(), rev: revision.cast_signed(), lease };
        let Some(Done::Got(old)) = results.next_done() else { return Ok(Some((entry, revision))) };
        if is_canceled() {
            return Ok(None);
        }
        let old = old.records.first().ok_or(StoreRejection::Malformed)?;
        entry.rev = old.create_revision().cast_signed();
        // The earlier call may have deleted the key meanwhile.
        if let (revision, true) = run_if_held(call, &entry, put.clone()).await? {
            return Ok(Some((entry, revision)));
        }
    }
}

/// Runs `op` if the entry's key still exists with the same creation revision. Returns the
/// store's revision, and whether `op` ran.
pub(crate) async fn run_if_held(
    call: &Call,
    entry: &LeaderKey,
    op: TxnOp,
) -> Result<(u64, bool), Status> {
    let test = Test::Created(CompareOp::Equal, entry.rev.cast_unsigned());
    let compares = vec![Compare { key: entry.key.clone(), test }];
    let txn = Txn { compares, success: vec![op], failure: Vec::new() };
    let TxnOutcome { revision, succeeded: is_held, .. } = kv::run(call, txn).await?;
    Ok((revision, is_held))
}

/// Waits until the queue has no key that is older than `entry`. Fails if the entry's own key is
/// deleted, for example because its lease expired.
async fn wait_until_first(
    call: &Arc<Call>,
    entry: &LeaderKey,
) -> Result<Option<ResponseHeader>, Status> {
    let request = RangeRequest {
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        max_create_revision: entry.rev,
        keys_only: true,
        ..queue_range(&entry.name)
    };
    loop {
        let (revision, found) = kv::range::find(&**call, &request).await?;
        // The result is this client's key, followed by the key just ahead of it, if there is
        // one.
        match &found[..] {
            [own] if *own.key() == *entry.key => return call.header(revision).await,
            [own, _] if *own.key() == *entry.key => {
                call.audit_before_waiting(&entry.key).await;
                wait_for_change(call, &found).await?;
            }
            _ => return Err(failure("mutex: session is expired")),
        }
    }
}

/// Waits until one of `records` is modified or deleted.
async fn wait_for_change(call: &Arc<Call>, records: &[Record]) -> Result<(), Status> {
    let keys = records.iter().map(|old| Keys::One(Bytes::copy_from_slice(old.key())));
    let subscription =
        Subscription::new(&call.etcd().handlers, Arc::clone(&call.connection.source.client), keys);
    loop {
        let view = Arc::new(call.read_own(Store::newest_view).await?);
        for old in records {
            let key = Bytes::copy_from_slice(old.key());
            let record = read_view(&**call, &view, move |map, mode| map.get(&key, mode)).await?;
            if record.is_none_or(|record| record.mod_revision() != old.mod_revision()) {
                return Ok(());
            }
        }
        drop(view);
        subscription.changed().await;
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use raftwright::Address;
    use tempfile::TempDir;

    use super::*;

    /// Starts a cluster of one member. The caller has to keep the data directory.
    fn start() -> (TempDir, Arc<Call>) {
        let dir = tempfile::tempdir().unwrap();
        let port = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
        let address = Address::local(port.unwrap().port());
        let builder = raftwright::node(dir.path()).listen(address.clone()).cluster([address]);
        let node = builder.start_with(Store::default).unwrap();
        let connect = |_| Err(std::io::ErrorKind::Unsupported.into());
        let (etcd, _) = crate::Etcd::start(&node, crate::ApiOptions::default(), connect).unwrap();
        (dir, etcd.for_this_thread().etcd.own_call())
    }

    #[tokio::test]
    async fn a_late_or_canceled_lock_call_does_not_delete_the_key_of_the_holder() {
        let (_dir, call) = start();
        let name = Bytes::from("l");
        let (held, _) = acquire(&call, name.clone(), 0, Bytes::new()).await.unwrap();
        let join =
            |is_canceled| join_queue(&call, &name, held.lease, "old".into(), move || is_canceled);
        assert!(join(true).await.unwrap().is_none());
        let (late, written) = join(false).await.unwrap().unwrap();
        assert_eq!(written, held.rev.cast_unsigned() + 1, "the canceled call wrote nothing");
        leave_queue(&call, &late, written).await;
        assert!(wait_until_first(&call, &held).await.is_ok());
    }

    #[tokio::test]
    async fn a_failed_call_releases_the_lock_even_if_its_user_no_longer_exists() {
        let (_dir, call) = start();
        let (held, _) = acquire(&call, Bytes::from("l"), 0, Bytes::new()).await.unwrap();
        let removed = call.as_user(UserId::of_number(7));
        leave_queue(&removed, &held, held.rev.cast_unsigned()).await;
        assert!(wait_until_first(&call, &held).await.is_err());
    }
}
