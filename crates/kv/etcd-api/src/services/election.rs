//! The Election service: leader election for applications.
//!
//! The candidates of an election wait in a [queue](super::lock::queue), and the first one is the
//! leader. In this file, "leader" means that client, not the Raft leader.

use std::mem;
use std::sync::Arc;

use raftwright_handlers::Backend;
use raftwright_handlers::kv::{keys_of, range};
use raftwright_handlers::read::view::check_read;
use raftwright_handlers::status::Status;
use raftwright_handlers::watch::subscription::Subscription;
use raftwright_store::{KeyChange, Keys, Record, TxnOp};
use tokio::sync::mpsc;

use crate::convert::key_value;
use crate::messages::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, RangeRequest, ResignRequest, ResignResponse,
};
use crate::method::Method;
use crate::services::Call;
use crate::services::lock::queue::{self, failure, queue_range};

/// Joins an election, and waits until the caller is the leader.
pub(crate) async fn campaign(
    call: &Arc<Call>,
    CampaignRequest { name, lease, value }: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let (entry, header) = queue::acquire(call, name, lease, value).await?;
    Ok(CampaignResponse { header, leader: Some(entry) })
}

/// Updates the leader's value. Fails if the caller is no longer the leader.
pub(crate) async fn proclaim(
    call: &Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    let entry = request.leader.ok_or_else(missing_leader)?;
    let put = TxnOp::Update {
        key: entry.key.clone(),
        value: Some(request.value),
        lease: Some(entry.lease.cast_unsigned()),
    };
    match queue::run_if_held(call, &entry, put).await? {
        (revision, true) => Ok(ProclaimResponse { header: call.header(revision).await? }),
        (_, false) => Err(failure("election: not leader")),
    }
}

/// Gives up leadership by deleting the leader's key. Does nothing if the key no longer exists.
pub(crate) async fn resign(call: &Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let entry = request.leader.ok_or_else(missing_leader)?;
    let delete = TxnOp::Delete(Keys::One(entry.key.clone()));
    let (revision, _) = queue::run_if_held(call, &entry, delete).await?;
    Ok(ResignResponse { header: call.header(revision).await? })
}

/// Returns the current leader of an election, or an error if there is none.
pub(crate) async fn leader(call: &Call, request: &LeaderRequest) -> Result<LeaderResponse, Status> {
    let (revision, leader) = find_leader(call, request).await?;
    let leader = leader.ok_or_else(|| failure("election: no leader"))?;
    let header = call.header(revision).await?;
    Ok(LeaderResponse { header, kv: Some(key_value(&leader)) })
}

/// Returns the store's revision, and the leader's record if there is a leader.
async fn find_leader(
    call: &Call,
    request: &LeaderRequest,
) -> Result<(u64, Option<Record>), Status> {
    let first = RangeRequest { limit: 1, ..queue_range(&request.name) };
    let (revision, found) = range::find(call, &first).await?;
    Ok((revision, found.into_iter().next()))
}

/// Streams the current leader of an election, and then each new leader or value, until the
/// client closes the stream.
///
/// An observer that falls behind the feed skips to the latest value.
pub(crate) async fn observe(
    call: Arc<Call>,
    request: LeaderRequest,
    responses: mpsc::Sender<Result<LeaderResponse, Status>>,
) -> Result<(), Status> {
    tokio::select! {
        followed = follow_leader(&call, &request, &responses) => followed,
        () = responses.closed() => Ok(()),
    }
}

async fn follow_leader(
    call: &Arc<Call>,
    request: &LeaderRequest,
    responses: &mpsc::Sender<Result<LeaderResponse, Status>>,
) -> Result<(), Status> {
    let RangeRequest { key, range_end, .. } = queue_range(&request.name);
    let keys = keys_of(&key, &range_end)?;
    let subscription = Subscription::new(
        &call.etcd().handlers,
        Arc::clone(&call.connection.source.client),
        [keys.clone()],
    );
    let mut sent_revision = 0;
    let mut send = async |revision, leader: &Record| {
        if leader.mod_revision() != mem::replace(&mut sent_revision, leader.mod_revision()) {
            let header = call.header(revision).await?;
            let response = LeaderResponse { header, kv: Some(key_value(leader)) };
            // If the client has disconnected, `observe` drops this future.
            let _sent = responses.send(Ok(response)).await;
        }
        Ok::<_, Status>(())
    };
    'find: loop {
        // As in etcd, each search for the leader is a new request.
        let call = &call.authenticate(Method::Observe).await?;
        let may_read = || check_read(&**call, &keys).is_ok();
        let (mut after, leader) = find_leader(call, request).await?;
        if let Some(leader) = &leader {
            send(after, leader).await?;
        }
        while let Some(changes) = subscription.next_changes(&mut after).await {
            for KeyChange { record, .. } in changes {
                match &leader {
                    Some(leader) if leader.key() != record.key() => {}
                    Some(_) if !record.is_deleted() && may_read() => {
                        send(record.mod_revision(), &record).await?;
                    }
                    _ => continue 'find,
                }
            }
        }
    }
}

fn missing_leader() -> Status {
    failure("\"leader\" field must be provided")
}
