//! The replicated table of client sessions, which ensures that a retried write is applied only once
//! (Raft thesis, section 6.3).
//!
//! A client that receives no response cannot tell whether its write was applied, so it sends the
//! write again, possibly to a new leader. The same write can therefore appear in the log twice.
//!
//! To detect such duplicates, a client first registers a session. The session's ID is the log index
//! of the registration entry. Each write then carries two numbers: its own sequence number, which
//! is the same in every attempt, and the lowest sequence number whose response the client is still
//! waiting for. The session stores the responses from that lowest number upward, in a *window* of
//! at most [`WINDOW_MAX`] requests. A duplicate is not applied and receives the stored response.
//! Concurrent requests may be applied in any order.
//!
//! ```text
//! index  entry                    result                           stored responses
//! 10     register                 session 10 is created            none
//! 11     write seq 1, lowest 1    applied                          1
//! 12     write seq 2, lowest 1    applied                          1, 2
//! 13     write seq 1, lowest 1    retry: gets the stored response  1, 2
//! 14     write seq 3, lowest 3    applied                          3
//! 15     write seq 2, lowest 1    delayed copy: not applied        3
//! ```
//!
//! # Limits and expiry
//!
//! Both the number of sessions and the total size of their responses are limited. When a limit is
//! exceeded, whole sessions *expire*, starting with the least recently used (by log index). A
//! session therefore either has all the responses that it must keep, or it has expired and none of
//! its writes are applied any more.
//!
//! To enforce the size limit, only sessions of at least average size are expired. A session that
//! exceeds the limit on its own also expires. One-shot sessions, such as those of a command typed
//! into a shell, have separate limits so that a loop in a script cannot expire the session of a
//! long-lived client.
//!
//! # Ownership
//!
//! Only the client that registered a session can use it. The client generates a random secret and
//! sends it in the handshake of each connection. Members store only the hash of the secret, in the
//! session table and therefore also in the log and in snapshots. Every leader can thus verify the
//! owner, but someone who reads a snapshot cannot impersonate the client.
//!
//! # Determinism
//!
//! Every replica must derive the same table from the same log entries, so nothing in this module
//! depends on clocks, randomness or local configuration. The limits are part of the replicated
//! behavior and may only change together with the log format version.
//!
//! # Related mechanisms
//!
//! A client can withdraw a request whose outcome is unknown; see
//! [`WriteResult`](raftwright_protocol::WriteResult). A write that is retried in a different
//! session is detected by its idempotency key; see `keys.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::{ClientId, WINDOW_MAX};

use answers::StoredAnswers;
use keys::IdempotencyKeys;

mod answers;
mod image;
mod keys;
mod write_result;

pub(crate) use image::SessionsBody;

/// Bytes counted for each stored response in addition to its length.
const ANSWER_OVERHEAD_BYTES: u64 = 64;

/// Limits for one class of client sessions (long-lived or one-shot).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of sessions.
    pub sessions_max: usize,
    /// Maximum total size of the stored responses of all sessions in the class, in bytes.
    pub answer_bytes_max: u64,
}

/// The session table. It stores the responses to each client's recent writes, so that a retried
/// write is applied only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sessions {
    clients: SessionClass,
    one_shots: SessionClass,
    pub(crate) keys: IdempotencyKeys,
}

/// What to do with a committed write: apply it, return the response to an earlier attempt, or
/// reject it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The write is new. Apply it, then store its response with [`Sessions::record_answer`].
    Fresh,
    /// The write has already been applied. Return the original response.
    Duplicate {
        /// Log position at which the write was applied.
        at: LogId,
        /// The state machine's original response.
        response: Bytes,
    },
    /// The session does not exist. Do not apply the write.
    Expired,
    /// The client has said that it no longer needs the response to this write. Do not apply the
    /// write. An earlier attempt may have been applied.
    Forgotten,
    /// The write was withdrawn before it could be applied. Do not apply it.
    Withdrawn {
        /// Log position of the withdrawal.
        at: LogId,
    },
    /// The write violates the session protocol, for the given reason. Do not apply it.
    Invalid(&'static str),
}

/// A group of sessions that share the same limits: either all long-lived sessions or all one-shot
/// sessions.
#[derive(Clone, Debug, derive_more::PartialEq, Eq)]
struct SessionClass {
    limits: Limits,
    sessions: BTreeMap<u64, ClientSession>,
    /// The LRU order: maps a log index at which a session was used to the session's ID. The index
    /// may be out of date, because it is only refreshed when `expire_oldest` reaches it. Most
    /// writes therefore do not touch this map.
    ///
    /// Comparisons skip it, because it is rebuilt when a snapshot is restored, and can therefore
    /// differ between replicas.
    #[partial_eq(skip)]
    by_use: BTreeMap<Index, u64>,
    answer_bytes: u64,
}

/// One client's session, with the responses to its recent writes.
#[derive(Clone, Debug, Default, derive_more::PartialEq, Eq)]
struct ClientSession {
    /// ID of the client that registered the session.
    owner: ClientId,
    last_use: Index,
    /// This session's key in [`SessionClass::by_use`].
    #[partial_eq(skip)]
    listed_at: Index,
    lowest_unacknowledged: u64,
    /// Copy-on-write: snapshots share the responses until the session's next write. The table can
    /// hold a million responses, which would be slow to copy for every snapshot.
    answers: Arc<StoredAnswers>,
    /// The sequence numbers of withdrawn requests, each with the log position of its withdrawal.
    /// These requests are never applied.
    withdrawn: BTreeMap<u64, LogId>,
    answer_bytes: u64,
}

impl Limits {
    /// Limits for the sessions of long-lived clients.
    pub const CLIENTS: Self = Self { sessions_max: 16_384, answer_bytes_max: 64 * 1024 * 1024 };
    /// Limits for one-shot sessions, which send a single command.
    pub const ONE_SHOTS: Self = Self { sessions_max: 4096, answer_bytes_max: 32 * 1024 * 1024 };
}

impl Default for Sessions {
    fn default() -> Self {
        Self::with_limits(Limits::CLIENTS, Limits::ONE_SHOTS)
    }
}

impl Sessions {
    /// Returns the arguments of [`Self::with_limits`].
    pub(crate) const fn limits(&self) -> (Limits, Limits) {
        (self.clients.limits, self.one_shots.limits)
    }

    /// Creates an empty session table with custom limits. The limits must be the same on every
    /// replica.
    #[must_use]
    pub fn with_limits(clients: Limits, one_shots: Limits) -> Self {
        Self {
            clients: SessionClass::new(clients),
            one_shots: SessionClass::new(one_shots),
            keys: IdempotencyKeys::default(),
        }
    }

    /// Returns the number of sessions, including one-shot sessions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.clients.sessions.len() + self.one_shots.sessions.len()
    }

    /// Creates a session for the registration entry at index `at`, and returns the session's ID.
    pub fn register(&mut self, at: Index, one_shot: bool) -> u64 {
        let class = if one_shot { &mut self.one_shots } else { &mut self.clients };
        class.register(at);
        at.0
    }

    /// Removes a client session. Returns `false` if it does not exist.
    pub fn end(&mut self, session: u64) -> bool {
        self.class_of(session).is_some_and(|class| class.remove(session))
    }

    /// Decides whether the committed write at index `at` is new and must be applied, or is a
    /// duplicate or otherwise rejected. Must be called exactly once for each write, in log order.
    pub fn begin_write(
        &mut self,
        at: Index,
        session: u64,
        sequence: u64,
        lowest_unacknowledged: u64,
    ) -> Admission {
        match self.clients.begin_write(at, session, sequence, lowest_unacknowledged) {
            Admission::Expired => {
                self.one_shots.begin_write(at, session, sequence, lowest_unacknowledged)
            }
            admission => admission,
        }
    }

    /// Stores the state machine's response to a write, so that a retry of the write can receive the
    /// same response.
    ///
    /// # Panics
    /// Panics if the write is outside its session's window, which means that [`Self::begin_write`]
    /// did not admit it.
    pub fn record_answer(&mut self, session: u64, sequence: u64, at: LogId, response: Bytes) {
        for class in [&mut self.clients, &mut self.one_shots] {
            if let Some(session) = class.sessions.get_mut(&session) {
                // `decode_sessions` rejects a response outside the window, so no member could
                // restore a snapshot that contained one.
                assert!(session.is_in_window(sequence), "response is outside its session's window");
                let bytes = counted_answer_bytes(&response);
                Arc::make_mut(&mut session.answers).insert(sequence, at, response);
                session.answer_bytes += bytes;
                class.answer_bytes += bytes;
                class.expire_large_sessions();
                return;
            }
        }
    }

    /// Returns the log position and response of a write that has already been applied, if the
    /// response is still stored. This lets the leader answer a retry without appending another log
    /// entry.
    #[must_use]
    pub fn stored_answer(&self, session: u64, sequence: u64) -> Option<(LogId, Bytes)> {
        let find = |class: &SessionClass| class.sessions.get(&session)?.answers.get(sequence);
        find(&self.clients).or_else(|| find(&self.one_shots))
    }

    /// Returns `true` if a write has been withdrawn, so that it will never be applied.
    pub(crate) fn is_withdrawn(&self, session: u64, sequence: u64) -> bool {
        let session =
            self.clients.sessions.get(&session).or_else(|| self.one_shots.sessions.get(&session));
        session.is_some_and(|session| session.withdrawn.contains_key(&sequence))
    }

    /// Returns the class that contains a session.
    fn class_of(&mut self, session: u64) -> Option<&mut SessionClass> {
        [&mut self.clients, &mut self.one_shots]
            .into_iter()
            .find(|class| class.sessions.contains_key(&session))
    }

    /// Sets the client that owns a session. Does nothing if the session does not exist.
    pub fn set_owner(&mut self, session: u64, owner: ClientId) {
        if let Some(class) = self.class_of(session)
            && let Some(found) = class.sessions.get_mut(&session)
        {
            found.owner = owner;
        }
    }

    /// Returns the client that owns a session, or `None` if the session does not exist.
    #[must_use]
    pub fn owner(&self, session: u64) -> Option<ClientId> {
        let classes = [&self.clients, &self.one_shots];
        classes.into_iter().find_map(|class| class.sessions.get(&session)).map(|found| found.owner)
    }
}

impl SessionClass {
    const fn new(limits: Limits) -> Self {
        Self { limits, sessions: BTreeMap::new(), by_use: BTreeMap::new(), answer_bytes: 0 }
    }

    fn register(&mut self, at: Index) {
        while self.sessions.len() >= self.limits.sessions_max && self.expire_oldest() {}
        let session = ClientSession { last_use: at, listed_at: at, ..ClientSession::default() };
        self.sessions.insert(at.0, session);
        self.by_use.insert(at, at.0);
    }

    fn begin_write(&mut self, at: Index, id: u64, sequence: u64, lowest: u64) -> Admission {
        let Some(session) = self.sessions.get_mut(&id) else {
            return Admission::Expired;
        };
        if sequence == 0 || lowest > sequence {
            return Admission::Invalid(
                "the sequence number is zero or below the lowest unacknowledged sequence number",
            );
        }
        // A delayed copy of a write must not move the window backwards, because the responses below
        // the window have been discarded.
        let lowest = lowest.max(session.lowest_unacknowledged);
        if sequence.saturating_sub(lowest) >= WINDOW_MAX {
            return Admission::Invalid("the session has too many unacknowledged requests");
        }

        session.last_use = at;
        self.answer_bytes -= session.drop_acknowledged_answers(lowest);

        assert!(session.answer_bytes <= self.answer_bytes, "a session is a part of its class");
        if sequence < lowest {
            return Admission::Forgotten;
        }
        if let Some(at) = session.withdrawn.get(&sequence) {
            return Admission::Withdrawn { at: *at };
        }
        match session.answers.get(sequence) {
            Some((at, response)) => Admission::Duplicate { at, response },
            None => Admission::Fresh,
        }
    }

    /// Expires sessions until the stored responses fit within the size limit. Sessions of less than
    /// average size are kept, so that a client with large responses cannot expire the sessions of
    /// other clients.
    fn expire_large_sessions(&mut self) {
        while self.answer_bytes > self.limits.answer_bytes_max {
            let average = self.answer_bytes.div_ceil(self.sessions.len().max(1) as u64);
            let large = self.sessions.iter().filter(|(_, session)| session.answer_bytes >= average);
            let Some((&id, _)) = large.min_by_key(|(_, session)| session.last_use) else { return };
            self.remove(id);
        }
    }

    /// Removes the least recently used session by log index. Returns `false` if there is none.
    fn expire_oldest(&mut self) -> bool {
        while let Some((at, id)) = self.by_use.pop_first() {
            let Some(session) = self.sessions.get_mut(&id) else { continue };
            if session.last_use == at {
                return self.remove(id);
            }
            // The session has been used since it was inserted into `by_use`, so another session may
            // be older. Move it to its correct position and keep looking.
            session.listed_at = session.last_use;
            self.by_use.insert(session.last_use, id);
        }
        false
    }

    fn remove(&mut self, id: u64) -> bool {
        let Some(session) = self.sessions.remove(&id) else {
            return false;
        };
        self.by_use.remove(&session.listed_at);
        self.answer_bytes -= session.answer_bytes;
        true
    }
}

impl ClientSession {
    /// Returns `true` if the sequence number is within the window of responses that this session
    /// may store.
    fn is_in_window(&self, sequence: u64) -> bool {
        sequence.checked_sub(self.lowest_unacknowledged).is_some_and(|above| above < WINDOW_MAX)
    }

    /// Advances the window to start at sequence number `lowest`, discarding the responses and
    /// withdrawals below it. Returns the number of bytes freed, as counted toward the size limit.
    fn drop_acknowledged_answers(&mut self, lowest: u64) -> u64 {
        self.lowest_unacknowledged = lowest;
        let mut bytes = 0;
        // `make_mut` copies the responses if a snapshot shares them, so only call it if there is
        // something to remove.
        if self.answers.oldest().is_some_and(|oldest| oldest < lowest) {
            let answers = Arc::make_mut(&mut self.answers);
            while let Some(response) = answers.pop_below(lowest) {
                bytes += counted_answer_bytes(&response);
            }
        }
        while self.withdrawn.first_key_value().is_some_and(|(sequence, _)| *sequence < lowest) {
            self.withdrawn.pop_first();
            bytes += ANSWER_OVERHEAD_BYTES;
        }
        self.answer_bytes -= bytes;
        bytes
    }
}

/// Returns how many bytes a stored response counts toward the size limit.
fn counted_answer_bytes(response: &Bytes) -> u64 {
    response.len() as u64 + ANSWER_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These limits decide which sessions expire, and therefore which writes are applied. During a
    /// rolling upgrade, members of two versions apply the same log. If their limits differed, one
    /// member could apply a write that another rejects. A limit may therefore only be changed
    /// through a log entry, so that all members switch to the new value at the same index.
    #[test]
    fn limits_that_must_match_on_all_members_are_unchanged() {
        let limits = |sessions_max, answer_bytes_max| Limits { sessions_max, answer_bytes_max };
        assert_eq!(Limits::CLIENTS, limits(16_384, 64 << 20));
        assert_eq!(Limits::ONE_SHOTS, limits(4096, 32 << 20));
        assert_eq!((WINDOW_MAX, ANSWER_OVERHEAD_BYTES), (1024, 64));
    }
}
