//! Connects the handlers for keys, leases and watches to the node.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raftwright::internal::Users;
use raftwright_handlers::{Backend, Caller, Code, Observation, Shared, Status};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, UserId};
use raftwright_store::Store;

use crate::audit::Event;
use crate::messages::ResponseHeader;
use crate::method::Method;
use crate::services::Etcd;
use crate::slow_calls::note_cluster_answer;
use crate::top::Load;

/// This bit is set in the reported cluster ID so that the ID always has 16 hexadecimal digits.
/// `etcdctl` pads a shorter ID with leading spaces, which scripts do not expect.
const FIRST_DIGIT: u64 = 1 << 60;

impl Backend for Etcd {
    fn caller(&self) -> &Caller {
        &self.caller
    }

    fn shared(&self) -> &Shared {
        &self.handlers
    }

    fn user(&self) -> UserId {
        self.node.user()
    }

    fn users(&self) -> Arc<Users> {
        self.node.users()
    }

    async fn authenticate_watch(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        self.authenticate(Method::Watch).await
    }

    /// The term matters because clients abandon a member that reports an older term than they have already seen.
    async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        let cluster_id = self.cluster_id().await? as u64 | FIRST_DIGIT;
        let member_id = self.member_id.load(Ordering::Relaxed);
        let raft_term = self.term.load(Ordering::Relaxed);
        let revision = revision.cast_signed();
        Ok(Some(ResponseHeader { cluster_id, member_id, revision, raft_term }))
    }

    async fn write(&self, command: Bytes) -> Result<Bytes, ClientError> {
        let counted = self.counters.begin_write();
        let response = self.writer().write(command).await;
        note_cluster_answer();
        let is_unavailable =
            |error: &ClientError| Status::from(error.clone()).code == Code::Unavailable;
        counted.end(response.as_ref().is_err_and(is_unavailable));
        response
    }

    async fn write_without_session(&self, command: Bytes) -> Result<Bytes, ClientError> {
        self.writer().write_without_session(command).await
    }

    async fn read<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        let read = |store: &Store| {
            note_cluster_answer();
            read(store)
        };
        self.node.read_inline_for_any_user(consistency, read).await
    }

    async fn read_own<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, ClientError> {
        self.own.read_inline_for_any_user(Consistency::Local, read).await
    }

    async fn changed(&self, version: u64) -> Result<u64, ClientError> {
        self.own.changed(version).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        self.node.run_blocking(work).await
    }

    fn record(&self, observation: Observation<'_>) {
        match observation {
            Observation::Range => self.counters.count_range(),
            Observation::LeasesRenewed(count) => {
                self.leases_renewed.fetch_add(count as u64, Ordering::Relaxed);
            }
            Observation::WatchRequested { key, end, bytes } => {
                if let Some(log) = self.options.audit_log.as_ref().filter(|log| log.includes(true))
                {
                    log.add(&self.client.user, &self.client.address, Event::of_watcher(key, end));
                }
                let load = Load { calls: 1, received_bytes: bytes as u64, ..Load::default() };
                self.record_messages("WatchCreate", key, load);
            }
            Observation::WatchRefused(why) => self.rejections.log("a watch", why),
            Observation::WatchResponse { key, events, bytes } => {
                self.counters.count_events(events);
                self.record_stream_response("Watch", key, bytes);
            }
        }
    }
}
