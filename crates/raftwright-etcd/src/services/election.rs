//! The Election service: leader election for applications.
//!
//! The candidates of an election wait in a [queue](super::lock::queue), and the first one is the
//! leader. In this file, "leader" means that client, not the Raft leader.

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
use crate::services::lock::queue::{QueueEntry, Queues, failure, queue_range};
use crate::services::{Etcd, decode, encode};
use crate::status::Status;

/// Runs and observes elections on behalf of one caller.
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

    /// Joins an election, and waits until the caller is the leader.
    async fn campaign(
        &self,
        CampaignRequest { name, lease, value }: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let (QueueEntry { key, created, lease }, header) =
            self.queues().acquire(name.clone(), lease, value).await?;
        Ok(CampaignResponse { header, leader: Some(LeaderKey { name, key, rev: created, lease }) })
    }

    /// Updates the leader's value. Fails if the caller is no longer the leader.
    async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Status> {
        let entry = entry_of(request.leader)?;
        let put = Op::Update {
            key: entry.key.clone(),
            value: Some(request.value),
            lease: Some(entry.lease.cast_unsigned()),
        };
        match self.queues().run_if_held(&entry, put).await? {
            (revision, true) => Ok(ProclaimResponse { header: self.etcd.header(revision).await? }),
            (_, false) => Err(failure("election: not leader")),
        }
    }

    /// Gives up leadership by deleting the leader's key. Does nothing if the key no longer exists.
    async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Status> {
        let entry = entry_of(request.leader)?;
        let delete = Op::Delete(Keys::One(entry.key.clone()));
        let (revision, _) = self.queues().run_if_held(&entry, delete).await?;
        Ok(ResignResponse { header: self.etcd.header(revision).await? })
    }

    /// Returns the current leader of an election, or an error if there is none.
    async fn leader(&self, request: &LeaderRequest) -> Result<LeaderResponse, Status> {
        self.find_leader(request).await?.ok_or_else(|| failure("election: no leader"))
    }

    async fn find_leader(&self, request: &LeaderRequest) -> Result<Option<LeaderResponse>, Status> {
        let first = RangeRequest { limit: 1, ..queue_range(&request.name) };
        let kv = KvService { etcd: self.etcd };
        let (revision, found) = kv.find(&first).await?;
        let header = self.etcd.header(revision).await?;
        let first = found.first();
        Ok(first.map(|record| LeaderResponse { header, kv: Some(key_value(record)) }))
    }

    /// Streams the current leader of an election, and then each new leader or value, until the
    /// client closes the stream.
    ///
    /// If the value changes several times in quick succession, intermediate values may be skipped.
    /// The latest value is always sent.
    pub(crate) async fn observe(
        &self,
        request: LeaderRequest,
        responses: mpsc::Sender<Result<LeaderResponse, Status>>,
    ) {
        let mut changes = self.etcd.subscribe_to_feed();
        loop {
            let leader = match self.find_leader(&request).await {
                Ok(Some(response)) => {
                    let leader = response.kv.clone();
                    if responses.send(Ok(response)).await.is_err() {
                        return;
                    }
                    leader
                }
                Ok(None) => None,
                Err(status) => {
                    // The client may have disconnected.
                    let _sent = responses.send(Err(status)).await;
                    return;
                }
            };

            // Wait for the leader's key to change. Without a leader, check again after any write.
            let next = async {
                match leader {
                    Some(leader) => {
                        self.queues().wait_for_change(&mut changes, &[leader]).await.is_ok()
                    }
                    None => changes.changed().await.is_ok(),
                }
            };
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

/// Converts the `LeaderKey` of a request to the leader's queue entry.
fn entry_of(leader: Option<LeaderKey>) -> Result<QueueEntry, Status> {
    let leader = leader.ok_or_else(|| failure("\"leader\" field must be provided"))?;
    Ok(QueueEntry { key: leader.key, created: leader.rev, lease: leader.lease })
}
