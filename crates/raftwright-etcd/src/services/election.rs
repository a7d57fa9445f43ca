//! The Election service: leader election for applications.
//!
//! The candidates of an election wait in a [queue](super::lock::queue), and the first one is the
//! leader. In this file, "leader" means that client, not the Raft leader.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use raftwright::users::Access;
use raftwright_store::{KeyChange, Keys, Op, Record};
use tokio::sync::mpsc;

use crate::convert::key_value;
use crate::message::Message;
use crate::messages::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, RangeRequest, ResignRequest, ResignResponse,
};
use crate::method::Method;
use crate::services::kv::{KvService, keys_of};
use crate::services::lock::queue::{QueueEntry, Queues, failure, queue_range};
use crate::services::watch::subscription::Subscription;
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
        let (revision, leader) = self.find_leader(request).await?;
        let leader = leader.ok_or_else(|| failure("election: no leader"))?;
        let header = self.etcd.header(revision).await?;
        Ok(LeaderResponse { header, kv: Some(key_value(&leader)) })
    }

    /// Returns the store's revision, and the leader's record if there is a leader.
    async fn find_leader(&self, request: &LeaderRequest) -> Result<(u64, Option<Record>), Status> {
        let first = RangeRequest { limit: 1, ..queue_range(&request.name) };
        let (revision, found) = KvService { etcd: self.etcd }.find(&first).await?;
        Ok((revision, found.into_iter().next()))
    }

    /// Streams the current leader of an election, and then each new leader or value, until the
    /// client closes the stream.
    ///
    /// An observer that falls behind the feed skips to the latest value.
    pub(crate) async fn observe(
        &self,
        request: LeaderRequest,
        responses: mpsc::Sender<Result<LeaderResponse, Status>>,
    ) {
        tokio::select! {
            followed = self.follow_leader(&request, &responses) => {
                if let Err(status) = followed {
                    // The client may have disconnected.
                    let _sent = responses.send(Err(status)).await;
                }
            }
            () = responses.closed() => {}
        }
    }

    async fn follow_leader(
        &self,
        request: &LeaderRequest,
        responses: &mpsc::Sender<Result<LeaderResponse, Status>>,
    ) -> Result<(), Status> {
        let RangeRequest { key, range_end, .. } = queue_range(&request.name);
        let keys = keys_of(&key, &range_end)?;
        let subscription = Subscription::new(self.etcd, [keys.clone()]);
        let mut sent_revision = 0;
        let mut send = async |revision, leader: &Record| {
            if leader.mod_revision() != mem::replace(&mut sent_revision, leader.mod_revision()) {
                let header = self.etcd.header(revision).await?;
                let response = LeaderResponse { header, kv: Some(key_value(leader)) };
                // If the client has disconnected, `observe` drops this future.
                let _sent = responses.send(Ok(response)).await;
            }
            Ok::<_, Status>(())
        };
        'find: loop {
            // As in etcd, each search for the leader is a new request.
            let etcd = &self.etcd.authenticate(Method::Observe).await?;
            let may_read = || etcd.check_access(Access::Read, &keys).is_ok();
            let (mut after, leader) = ElectionService { etcd }.find_leader(request).await?;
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

    const fn queues(&self) -> Queues<'_> {
        Queues { etcd: self.etcd }
    }
}

/// Converts the `LeaderKey` of a request to the leader's queue entry.
fn entry_of(leader: Option<LeaderKey>) -> Result<QueueEntry, Status> {
    let leader = leader.ok_or_else(|| failure("\"leader\" field must be provided"))?;
    Ok(QueueEntry { key: leader.key, created: leader.rev, lease: leader.lease })
}
