//! The services Lock and Election.

pub(crate) mod queue;

use std::sync::Arc;

use bytes::Bytes;
use raftwright_store::{Command, Keys, Op, Txn};
use tokio::sync::mpsc;

use crate::message::Message;
use crate::messages::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, LockRequest,
    LockResponse, ProclaimRequest, ProclaimResponse, RangeRequest, ResignRequest, ResignResponse,
    UnlockRequest, UnlockResponse,
};
use crate::method::{Method, Service};
use crate::services::kv::{key_value, keys_of};
use crate::services::lock::queue::{Place, failure, queue_range};
use crate::services::{Etcd, decode, encode};
use crate::status::{Code, Status};

/// Returns `true` if a call belongs to one of these services.
pub(crate) fn serves(call: Method) -> bool {
    matches!(call.row().service, Service::Lock | Service::Election)
}

/// Returns the error of a call without a valid login. As in etcd, it has no code in these services.
pub(crate) fn login_error(call: Method, status: Status) -> Status {
    match status.code {
        Code::InvalidArgument | Code::Unauthenticated if serves(call) => {
            Status { code: Code::Unknown, ..status }
        }
        _ => status,
    }
}

/// Returns the place of a leader.
fn place_of(leader: Option<LeaderKey>) -> Result<Place, Status> {
    let leader = leader.ok_or_else(|| failure("\"leader\" field must be provided"))?;
    Ok(Place { key: leader.key, created: leader.rev, lease: leader.lease })
}

impl Etcd {
    /// Answers a call of the services Lock and Election. As in etcd, their errors have no code.
    pub(crate) async fn call_queue(
        self: &Arc<Self>,
        method: Method,
        request: Bytes,
    ) -> Result<Message, Status> {
        let answer = async {
            Ok(match method {
                Method::Lock => encode(&self.lock(decode(request)?).await?),
                Method::Unlock => encode(&self.unlock(decode(request)?).await?),
                Method::Campaign => encode(&self.campaign(decode(request)?).await?),
                Method::Proclaim => encode(&self.proclaim(decode(request)?).await?),
                Method::Leader => encode(&self.leader(&decode(request)?).await?),
                Method::Resign => encode(&self.resign(decode(request)?).await?),
                _ => return Err(Status::new(Code::Unimplemented, "unknown method")),
            })
        };
        answer.await.map_err(|status: Status| Status { code: Code::Unknown, ..status })
    }

    async fn lock(self: &Arc<Self>, request: LockRequest) -> Result<LockResponse, Status> {
        let (place, header) = self.wait_for_turn(request.name, request.lease, Bytes::new()).await?;
        Ok(LockResponse { header, key: place.key })
    }

    async fn unlock(&self, request: UnlockRequest) -> Result<UnlockResponse, Status> {
        let delete = Txn::delete(keys_of(&request.key, &Bytes::new())?);
        let (revision, ..) = self.run(Command::Txn(delete)).await?;
        Ok(UnlockResponse { header: self.header(revision).await? })
    }

    async fn campaign(
        self: &Arc<Self>,
        CampaignRequest { name, lease, value }: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let (Place { key, created, lease }, header) =
            self.wait_for_turn(name.clone(), lease, value).await?;
        Ok(CampaignResponse { header, leader: Some(LeaderKey { name, key, rev: created, lease }) })
    }

    /// Changes the value of a leader.
    async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let place = place_of(request.leader)?;
        let put = Op::Update {
            key: place.key.clone(),
            value: Some(request.value),
            lease: Some(place.lease.cast_unsigned()),
        };
        match self.run_if_held(&place, put).await? {
            (revision, true) => Ok(ProclaimResponse { header: self.header(revision).await? }),
            (_, false) => Err(failure("election: not leader")),
        }
    }

    async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let place = place_of(request.leader)?;
        let delete = Op::Delete(Keys::One(place.key.clone()));
        let (revision, _) = self.run_if_held(&place, delete).await?;
        Ok(ResignResponse { header: self.header(revision).await? })
    }

    /// Returns the leader of an election.
    async fn leader(&self, request: &LeaderRequest) -> Result<LeaderResponse, Status> {
        self.find_leader(request).await?.ok_or_else(|| failure("election: no leader"))
    }

    async fn find_leader(&self, request: &LeaderRequest) -> Result<Option<LeaderResponse>, Status> {
        let first = RangeRequest { limit: 1, ..queue_range(&request.name) };
        let (revision, found) = self.find(&first).await?;
        let header = self.header(revision).await?;
        let first = found.records.list().first();
        Ok(first.map(|record| LeaderResponse { header, kv: Some(key_value(record)) }))
    }
}

/// Sends the leader of an election, and then each new leader or value, until the client ends the stream.
/// Values that follow each other quickly may be left out, but never the last one.
pub(crate) async fn observe(
    etcd: Arc<Etcd>,
    request: LeaderRequest,
    responses: mpsc::Sender<Result<LeaderResponse, Status>>,
) {
    let mut changes = etcd.changes();
    loop {
        let answer = etcd.find_leader(&request).await.transpose();
        let leader = answer.as_ref().and_then(|answer| answer.as_ref().ok()?.kv.clone());
        let next = async {
            match leader {
                Some(leader) => etcd.wait_for_change(&mut changes, &[leader]).await.is_ok(),
                None => changes.changed().await.is_ok(),
            }
        };
        if let Some(answer) = answer {
            let is_last = answer.is_err();
            if responses.send(answer).await.is_err() || is_last {
                return;
            }
        }
        tokio::select! {
            is_changed = next => if !is_changed { return },
            () = responses.closed() => return,
        }
    }
}
