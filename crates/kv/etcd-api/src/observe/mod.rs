//! Everything that operators see of a server's calls and incidents.
//!
//! Each call, in any protocol, ends in one [`CallRecord`], which [`Observers::finish`] hands to four readers:
//!
//! ```text
//! gRPC, JSON     Call      --+                 +--> metrics   counts and durations
//!                            +--> CallRecord --+--> top       load by client and prefix
//! members' port  EndedCall --+                 +--> slow      `slow request` lines, and the busy client
//!                                              +--> audit     the effects, before the response is sent
//! ```
//!
//! Only `subject` finds the key that a request names, and only `effects` finds out what it has done.

pub(crate) mod audit;
pub(crate) mod effects;
pub(crate) mod incidents;
pub(crate) mod metrics;
mod native;
pub(crate) mod record;
mod revocation;
pub(crate) mod slow;
pub(crate) mod subject;
pub mod top;

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use raftwright::Node;
use raftwright::internal::Recorded;
use raftwright_handlers::client_name::ClientName;
use raftwright_protocol::{MemberProblem, ProblemKind, UserId};
use raftwright_store::Store;

use self::audit::AuditLog;
use self::effects::Effects;
use self::metrics::{CallCounters, CallCounts};
use self::record::CallRecord;
use self::slow::SlowCalls;
use self::top::{Collector, Recorder};
use crate::options::ApiOptions;

/// The readers of a server's records.
pub(crate) struct Observers {
    node: Node<Store>,
    pub(crate) counts: CallCounts,
    pub(crate) top: Collector,
    slow: SlowCalls,
    pub(crate) audit_log: Option<Arc<AuditLog>>,
    /// The source of the most recent call on the members' port.
    last_native: Mutex<Source>,
}

/// The statistics of one serving thread, which it updates without contention.
pub(crate) struct ThreadStats {
    pub(crate) counters: Arc<CallCounters>,
    pub(crate) recorder: Arc<Recorder>,
}

/// Where calls come from, and the thread that serves them.
#[derive(Clone)]
pub(crate) struct Source {
    pub(crate) id: UserId,
    /// The user's full name. `client` has only its beginning.
    user: Arc<str>,
    address: IpAddr,
    pub(crate) client: Arc<ClientName>,
    pub(crate) thread: Arc<ThreadStats>,
}

impl Source {
    /// Returns the source of a client that is served by the same thread.
    pub(crate) fn of(&self, id: UserId, user: &str, address: IpAddr, agent: &[u8]) -> Self {
        let client = Arc::new(ClientName::new(user, address, agent));
        Self { id, user: user.into(), address, client, thread: Arc::clone(&self.thread) }
    }

    fn of_new_thread(counts: &CallCounts, top: &Collector) -> Self {
        let thread =
            Arc::new(ThreadStats { counters: counts.add_thread(), recorder: top.add_recorder() });
        Self {
            id: UserId::ANONYMOUS,
            user: "".into(),
            address: [0; 4].into(),
            client: Arc::default(),
            thread,
        }
    }
}

impl Observers {
    pub(crate) fn new(node: &Node<Store>, top: Collector, options: &ApiOptions) -> Self {
        let counts = CallCounts::default();
        let last_native = Mutex::new(Source::of_new_thread(&counts, &top));
        let slow = SlowCalls::new(options.slow_limits);
        Self {
            node: node.urgent(),
            counts,
            top,
            slow,
            audit_log: options.audit_log.clone(),
            last_native,
        }
    }

    /// Registers one more serving thread, and returns a source without a client.
    pub(crate) fn add_thread(&self) -> Source {
        Source::of_new_thread(&self.counts, &self.top)
    }

    /// Returns empty effects if such a call belongs in the audit log.
    pub(crate) fn effects_of(&self, method: impl ToString, is_read: bool) -> Option<Box<Effects>> {
        let is_wanted = self.audit_log.as_ref()?.includes(is_read);
        is_wanted.then(|| Box::new(Effects::new(method.to_string(), is_read)))
    }

    /// Queues the call's audit line, unless that has been done. The response must wait for the result.
    pub(crate) fn audit(&self, source: &Source, record: &mut CallRecord) -> Option<Recorded> {
        let effects = record.effects.take()?;
        self.audit_log.as_ref()?.add(&self.node, source, *effects, record.result())
    }

    /// Passes the record of a call that has ended to all readers.
    pub(crate) fn finish(&self, source: &Source, record: &mut CallRecord) -> Option<Recorded> {
        let ended = record.responded.filter(|_| !record.is_sent_later).unwrap_or_else(Instant::now);
        source.thread.counters.count_end(record, ended);
        source.thread.recorder.record(&source.client, record, ended);
        self.slow.check(&self.node, &source.client, record, ended);
        self.audit(source, record)
    }

    /// Returns the problems that only these readers can detect.
    pub(crate) fn problems(&self) -> Vec<MemberProblem> {
        let incomplete = |(why, ago_ms): (String, u64)| {
            MemberProblem::new(ProblemKind::AuditLog, "audit log incomplete", &why)
                .during(0, ago_ms)
        };
        let of_audit = self.audit_log.as_ref().and_then(|log| log.problem()).map(incomplete);
        of_audit.into_iter().chain(self.slow.find_busy_client(&self.top)).collect()
    }
}
