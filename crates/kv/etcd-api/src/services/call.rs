//! One call, through which its handler reaches the cluster. It notes in its [record](CallRecord) what passes
//! through it, and hands the record to the observers when it is dropped. That also happens to a call that its
//! client cancels, and to a stream when it ends.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use raftwright::Node;
use raftwright::internal::{Recorded, Users};
use raftwright_handlers::{Backend, Caller, Code, Observation, Shared, Status};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Outcome, UserId};
use raftwright_store::{Command, Store, StoreAnswer};

use super::Etcd;
use super::connection::Connection;
use crate::locked;
use crate::messages::ResponseHeader;
use crate::method::{Callers, Decoded, Method};
use crate::observe::effects::Effects;
use crate::observe::record::{CallRecord, Pace};
use crate::observe::subject::Subject;
use crate::top::Load;

/// This bit is set in the reported cluster ID so that the ID always has 16 hexadecimal digits.
/// `etcdctl` pads a shorter ID with leading spaces, which scripts do not expect.
const FIRST_DIGIT: u64 = 1 << 60;

pub(crate) struct Call {
    pub(crate) connection: Arc<Connection>,
    record: Mutex<CallRecord>,
    /// Set if this continues another call as a different user. The record is then that call's.
    original: Option<Arc<Self>>,
}

impl Call {
    pub(crate) fn new(connection: Arc<Connection>, record: CallRecord) -> Arc<Self> {
        Arc::new(Self { connection, record: record.into(), original: None })
    }

    /// Begins a call of `method`.
    pub(crate) fn begin(connection: Arc<Connection>, method: Method, is_grpc: bool) -> Arc<Self> {
        let pace = match method {
            _ if method.waits() || method.is_stream() => Pace::Waits,
            _ if method.is_slow_by_design() => Pace::Slow,
            _ => Pace::Quick,
        };
        if is_grpc {
            connection.source.thread.counters.count_start(method);
        }
        let (grpc, effects) = (
            is_grpc.then_some(method),
            connection.etcd.observers.effects_of(method, method.only_reads()),
        );
        Self::new(
            connection,
            CallRecord {
                grpc,
                effects,
                ..CallRecord::new(method.row().name, pace, Instant::now())
            },
        )
    }

    /// Begins something that only the audit log can see, if it has `effects`.
    pub(crate) fn unnamed(connection: Arc<Connection>, effects: Option<Box<Effects>>) -> Arc<Self> {
        Self::new(
            connection,
            CallRecord { effects, ..CallRecord::new("", Pace::Waits, Instant::now()) },
        )
    }

    /// Continues this call with the permissions of `user`.
    pub(crate) fn as_user(self: &Arc<Self>, user: UserId) -> Arc<Self> {
        let record = CallRecord::new("", Pace::Waits, Instant::now()).into();
        let original = Some(Arc::clone(self.original.as_ref().unwrap_or(self)));
        Arc::new(Self { connection: self.connection.as_user(user).into(), record, original })
    }

    pub(crate) fn etcd(&self) -> &Arc<Etcd> {
        &self.connection.etcd
    }

    /// Returns the node handle that acts as the call's connection and user.
    pub(crate) fn node(&self) -> &Node<Store> {
        &self.connection.node
    }

    /// Returns the node handle for requests that change something. The leader rejects them if the
    /// client's token has been revoked, even if this member does not know that yet.
    pub(crate) fn writer(&self) -> Node<Store> {
        self.node().as_user(self.connection.login).applying_locally()
    }

    pub(crate) fn lock_record(&self) -> MutexGuard<'_, CallRecord> {
        locked(&self.original.as_deref().unwrap_or(self).record)
    }

    /// Calls `note` if the audit log wants this call's effects.
    pub(crate) fn note_effects(&self, note: impl FnOnce(&mut Effects)) {
        if self.etcd().observers.audit_log.is_some()
            && let Some(effects) = &mut self.lock_record().effects
        {
            note(effects);
        }
    }

    /// Decodes the call's only request, and notes what it is about.
    pub(crate) fn decode(&self, method: Method, request: Bytes) -> Result<Decoded, Status> {
        let decoded = method.decode(request)?;
        let mut record = self.lock_record();
        record.set_subject(decoded.subject());
        if let Some(effects) = &mut record.effects {
            effects.describe_request(&decoded);
            // Such a call does not say whether it has changed anything if it fails.
            effects.has_changed = method.row().callers == Callers::Administrators;
        }
        Ok(decoded)
    }

    /// Notes the result of a command, unless its outcome is unknown.
    pub(crate) fn note_write(&self, response: &Result<Bytes, ClientError>) {
        self.note_effects(|effects| {
            let is_known = !matches!(response, Err(ClientError { outcome: Outcome::Unknown, .. }));
            if let (Some(command), Ok(response)) =
                (effects.proposed.take_if(|_| is_known), response)
                && let (Ok(command), Ok(answer)) =
                    (Command::decode(&command), StoreAnswer::decode(response))
            {
                effects.add_applied(&command, &answer);
            }
        });
    }

    /// Notes that the response is ready, or the error. It must not be sent before the result has completed.
    pub(crate) fn respond(self: &Arc<Self>, error: Option<&Status>) -> Option<Recorded> {
        let mut record = self.lock_record();
        match error {
            // The call may have waited again after the cluster's last answer.
            Some(status) => {
                (record.error, record.answered, record.response_bytes) =
                    (Some(status.clone().into()), None, 0)
            }
            // A response that is not complete yet holds on to its call.
            None => {
                (record.responded, record.is_sent_later) =
                    (Some(Instant::now()), Arc::strong_count(self) > 1)
            }
        }
        self.etcd().observers.audit(&self.connection.source, &mut record)
    }

    /// Gives the call's changes so far a line of their own, before it waits in a queue with `key`.
    pub(crate) async fn audit_before_waiting(&self, key: &[u8]) {
        let mut so_far = None;
        self.note_effects(|effects| {
            if effects.has_changed {
                so_far =
                    Some(std::mem::replace(effects, Effects::new(effects.method.clone(), false)));
                effects.set_subject(Subject::new("wait", key, b""));
            }
        });
        if let Some((log, effects)) = self.etcd().observers.audit_log.as_ref().zip(so_far)
            && let Some(recorded) = log.add(self.node(), &self.connection.source, effects, "queued")
        {
            recorded.await;
        }
    }

    /// Records messages on a stream for `raft top`.
    pub(crate) fn record_messages(&self, name: &'static str, key: &[u8], load: Load) {
        let source = &self.connection.source;
        source.thread.recorder.record_messages(&source.client, name, key, load);
    }

    fn set_answered(&self, at: Option<Instant>) {
        let mut record = self.lock_record();
        if record.responded.is_none() {
            record.answered = at;
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let record = self.record.get_mut().unwrap_or_else(PoisonError::into_inner);
        self.connection.etcd.observers.finish(&self.connection.source, record);
    }
}

impl Backend for Call {
    fn caller(&self) -> &Caller {
        &self.connection.caller
    }

    fn shared(&self) -> &Shared {
        &self.etcd().handlers
    }

    fn user(&self) -> UserId {
        self.node().user()
    }

    fn users(&self) -> Arc<Users> {
        self.node().users()
    }

    async fn authenticate_watch(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        self.authenticate(Method::Watch).await
    }

    /// The term matters because clients abandon a member that reports an older term than they have already seen.
    async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        self.note_effects(|effects| effects.revision = Some(revision).filter(|it| *it > 0));
        let etcd = self.etcd();
        let cluster_id = etcd.cluster_id().await? as u64 | FIRST_DIGIT;
        let member_id = etcd.member_id.load(Ordering::Relaxed);
        let raft_term = etcd.term.load(Ordering::Relaxed);
        let revision = revision.cast_signed();
        Ok(Some(ResponseHeader { cluster_id, member_id, revision, raft_term }))
    }

    async fn write(&self, command: Bytes) -> Result<Bytes, ClientError> {
        let counted = self.connection.source.thread.counters.begin_write();
        self.set_answered(None);
        self.note_effects(|effects| effects.proposed = Some(command.clone()));
        let response = self.writer().write(command).await;
        self.set_answered(Some(Instant::now()));
        self.note_write(&response);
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
            self.set_answered(Some(Instant::now()));
            read(store)
        };
        self.node().read_inline_for_any_user(consistency, read).await
    }

    async fn read_own<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, ClientError> {
        self.etcd().own.read_inline_for_any_user(Consistency::Local, read).await
    }

    async fn changed(&self, version: u64) -> Result<u64, ClientError> {
        self.etcd().own.changed(version).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        self.node().run_blocking(work).await
    }

    fn record(&self, observation: Observation<'_>) {
        let counters = &self.connection.source.thread.counters;
        match observation {
            Observation::Range => counters.count_range(),
            Observation::TxnRead { op, key, end } => {
                self.note_effects(|it| it.add_read(Subject::new(op, key, end)))
            }
            // The outermost transaction ends last.
            Observation::TxnEnded { succeeded } => {
                self.note_effects(|it| it.succeeded = Some(succeeded))
            }
            Observation::LeasesRenewed(count) => {
                self.etcd().leases_renewed.fetch_add(count as u64, Ordering::Relaxed);
            }
            Observation::WatchRequested { key, end, bytes } => {
                let observers = &self.etcd().observers;
                let mut record = CallRecord::new("WatchCreate", Pace::Waits, Instant::now());
                (record.effects, record.request_bytes) =
                    (observers.effects_of("Watch/Create", true), bytes);
                record.set_subject(Some(Subject::new("watch", key, end)));
                record.responded = Some(record.began);
                observers.finish(&self.connection.source, &mut record);
            }
            Observation::WatchRefused(why) => self.etcd().log_limit.log_refusal("a watch", why),
            Observation::WatchResponse { key, events, bytes } => {
                counters.count_events(events);
                self.record_messages(
                    "Watch",
                    key,
                    Load { sent_bytes: bytes as u64, ..Load::default() },
                );
            }
        }
    }
}
