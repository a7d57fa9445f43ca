//! The service Election. The leader is the first client in a [queue](super::lock::queue).

use std::sync::Arc;

use bytes::Bytes;
use raftwright_store::{Keys, Op};
use tokio::sync::mpsc;

use crate::convert::key_value;
use crate::message::Message;
use crate::messages::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, RangeRequest, ResignRequest, ResignResponse,
};
use crate::method::Method;
use crate::services::kv::KvService;
use crate::services::lock::queue::{Place, Queues, failure, queue_range};
use crate::services::{Etcd, decode, encode};
use crate::status::Status;

/// Lets one caller join and observe elections.
pub(crate) struct ElectionService<'a> {
    pub(crate) etcd: &'a Arc<Etcd>,
}

impl ElectionService<'_> {
    pub(super) async fn call(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        Ok(match method {
            Method::Campaign => encode(&self.campaign(decode(request)?).await?),
            Method::Proclaim => encode(&self.proclaim(decode(request)?).await?),
            Method::Leader => encode(&self.leader(&decode(request)?).await?),
            Method::Resign => encode(&self.resign(decode(request)?).await?),
            _ => return Err(Status::unknown_method()),
        })
    }

    async fn campaign(
        &self,
        CampaignRequest { name, lease, value }: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let (Place { key, created, lease }, header) =
            self.queues().wait_for_turn(name.clone(), lease, value).await?;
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
        match self.queues().run_if_held(&place, put).await? {
            (revision, true) => Ok(ProclaimResponse { header: self.etcd.header(revision).await? }),
            (_, false) => Err(failure("election: not leader")),
        }
    }

    async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let place = place_of(request.leader)?;
        let delete = Op::Delete(Keys::One(place.key.clone()));
        let (revision, _) = self.queues().run_if_held(&place, delete).await?;
        Ok(ResignResponse { header: self.etcd.header(revision).await? })
    }

    /// Returns the leader of an election.
    async fn leader(&self, request: &LeaderRequest) -> Result<LeaderResponse, Status> {
        self.find_leader(request).await?.ok_or_else(|| failure("election: no leader"))
    }

    async fn find_leader(&self, request: &LeaderRequest) -> Result<Option<LeaderResponse>, Status> {
        let first = RangeRequest { limit: 1, ..queue_range(&request.name) };
        let kv = KvService { etcd: self.etcd };
        let (revision, found) = kv.find(&first).await?;
        let header = self.etcd.header(revision).await?;
        let first = found.records.list().first();
        Ok(first.map(|record| LeaderResponse { header, kv: Some(key_value(record)) }))
    }

    /// Sends the leader of an election, and then each new leader or value, until the client ends the stream.
    /// Values that follow each other quickly may be left out, but never the last one.
    pub(crate) async fn observe(
        &self,
        request: LeaderRequest,
        responses: mpsc::Sender<Result<LeaderResponse, Status>>,
    ) {
        let mut changes = self.etcd.subscribe_to_feed();
        loop {
            let answer = self.find_leader(&request).await.transpose();
            let leader = answer.as_ref().and_then(|answer| answer.as_ref().ok()?.kv.clone());
            let next = async {
                match leader {
                    Some(leader) => {
                        self.queues().wait_for_change(&mut changes, &[leader]).await.is_ok()
                    }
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

    const fn queues(&self) -> Queues<'_> {
        Queues { etcd: self.etcd }
    }
}

/// Returns the place of a leader.
fn place_of(leader: Option<LeaderKey>) -> Result<Place, Status> {
    let leader = leader.ok_or_else(|| failure("\"leader\" field must be provided"))?;
    Ok(Place { key: leader.key, created: leader.rev, lease: leader.lease })
}
