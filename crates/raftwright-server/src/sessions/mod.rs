//! Replicated session table. It ensures that a repeated request takes effect only once (thesis
//! 6.3).
//!
//! A client registers a session; its number is the index of that entry. Each write carries a
//! sequence number, the same in every attempt, and the lowest sequence number whose answer the
//! client still needs. The table keeps the answers from that number on, at most [`WINDOW_MAX`] of
//! them. A repeated write gets the first answer and is not applied again. Concurrent requests may
//! be applied in any order.
//!
//! The number of sessions and the bytes of their answers are limited. Above a limit, whole sessions are removed, the
//! least recently used by log index first. So a session either keeps all answers that it must keep, or is *expired*
//! and applies nothing any more. For the limit of bytes, only sessions with at least the average number of bytes
//! expire. A session that exceeds the limit by itself expires too. One-shot sessions (a command typed into a shell)
//! have limits of their own, so that a loop in a script cannot expire the session of a long-lived client.
//!
//! Only the client that registered a session can use it.
//! A client generates a random secret and sends it in the hello of each connection. Members store
//! only its hash, in the session table and so in the log and in snapshots. This way every leader
//! can check the owner, and a reader of a snapshot cannot impersonate the client.
//!
//! A request with an unknown outcome can be withdrawn: see
//! [`WriteResult`](raftwright_protocol::WriteResult).
//!
//! A write that is repeated in another session is recognised by its idempotency key: see `keys.rs`.
//!
//! Every replica must derive the same table from the same entries, so nothing here depends on time,
//! chance or configuration. The limits are part of the replicated behaviour and change only with
//! the version of the log's format.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId};
use raftwright_protocol::{ClientId, WINDOW_MAX};

use answers::StoredAnswers;
use keys::{IdempotencyKeys, KEY_BYTES_MAX};

mod answers;
mod image;
mod keys;
mod write_result;

pub(crate) use image::SessionsBody;

/// Bytes counted for each answer in addition to its length.
const ANSWER_OVERHEAD_BYTES: u64 = 64;

/// Limits for one class of client sessions: the number of sessions, and the memory for their
/// answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of sessions.
    pub sessions_max: usize,
    /// Maximum bytes of kept answers, for all sessions together.
    pub answer_bytes_max: u64,
}

/// Client sessions with the answers to their writes, so that a repeated write is applied only once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sessions {
    clients: SessionClass,
    one_shots: SessionClass,
    pub(crate) keys: IdempotencyKeys,
}

/// Decision about a committed write: to apply it, to repeat the answer to an earlier copy of it, or
/// to refuse it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Apply the write, then store its answer with [`Sessions::record_answer`].
    Fresh,
    /// The write was applied before. Return the first answer.
    Duplicate {
        /// Log position at which it was applied.
        at: LogId,
        /// Answer of the state machine.
        response: Bytes,
    },
    /// The session does not exist: do not apply the write.
    Expired,
    /// The client no longer needs the answer: do not apply the write. It may have been applied
    /// before.
    Forgotten,
    /// The write was withdrawn before it was applied: do not apply it.
    Withdrawn {
        /// Log position of the withdrawal.
        at: LogId,
    },
    /// No correct client sends this write: do not apply it.
    Invalid(&'static str),
}

/// Client sessions that share the same limits: those of long-lived clients, or those for a single
/// write.
#[derive(Clone, Debug)]
struct SessionClass {
    limits: Limits,
    sessions: BTreeMap<u64, ClientSession>,
    /// Sessions by the index of one of their uses, for LRU expiry. A key is updated only when `expire_oldest` reaches
    /// it, so most uses cost nothing here.
    by_use: BTreeMap<Index, u64>,
    answer_bytes: u64,
}

/// The session of one client, with the answers to its recent writes.
#[derive(Clone, Debug, Default)]
struct ClientSession {
    /// Id of the client that registered the session.
    owner: ClientId,
    last_use: Index,
    /// Key of this session in [`SessionClass::by_use`].
    listed_at: Index,
    lowest_unacknowledged: u64,
    /// Shared with snapshots of the table until the next write, because a table may have a million
    /// answers.
    answers: Arc<StoredAnswers>,
    /// Withdrawn requests, with the log position of the withdrawal. They are never applied.
    withdrawn: BTreeMap<u64, LogId>,
    answer_bytes: u64,
}

impl Limits {
    /// Limits for sessions of long-lived clients.
    pub const CLIENTS: Self = Self { sessions_max: 16_384, answer_bytes_max: 64 * 1024 * 1024 };
    /// Limits for sessions of single commands.
    pub const ONE_SHOTS: Self = Self { sessions_max: 4096, answer_bytes_max: 32 * 1024 * 1024 };
}

impl Default for Sessions {
    fn default() -> Self {
        Self::with_limits(Limits::CLIENTS, Limits::ONE_SHOTS)
    }
}

impl Sessions {
    /// Creates an empty session table with other limits than the default ones. They must be the
    /// same on every replica.
    #[must_use]
    pub fn with_limits(clients: Limits, one_shots: Limits) -> Self {
        Self {
            clients: SessionClass::new(clients),
            one_shots: SessionClass::new(one_shots),
            keys: IdempotencyKeys::new(KEY_BYTES_MAX),
        }
    }

    /// Replaces the idempotency keys by an empty table that refuses new keys once it has this many bytes. The limit
    /// must be the same on every replica.
    #[must_use]
    pub fn with_key_bytes_max(self, bytes_max: u64) -> Self {
        Self { keys: IdempotencyKeys::new(bytes_max), ..self }
    }

    /// Returns the number of sessions, including one-shot sessions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.clients.sessions.len() + self.one_shots.sessions.len()
    }

    /// Opens a client session for a registration committed at `at`, and returns the number of the
    /// session.
    pub fn register(&mut self, at: Index, one_shot: bool) -> u64 {
        let class = if one_shot { &mut self.one_shots } else { &mut self.clients };
        class.register(at);
        at.0
    }

    /// Removes a client session. Returns `false` if it does not exist.
    pub fn end(&mut self, session: u64) -> bool {
        self.class_of(session).is_some_and(|class| class.remove(session))
    }

    /// Decides if a client's write that was committed at `at` must be applied, or is a duplicate.
    /// Must be called exactly once for each write, in the order of the log.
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

    /// Stores the state machine's answer to a client's write, so that the write can be answered
    /// again if it is repeated.
    ///
    /// # Panics
    /// The write is outside the window of its session, so [`Self::begin_write`] has not admitted it.
    pub fn record_answer(&mut self, session: u64, sequence: u64, at: LogId, response: Bytes) {
        for class in [&mut self.clients, &mut self.one_shots] {
            if let Some(session) = class.sessions.get_mut(&session) {
                // No member could restore a snapshot that contains such an answer.
                assert!(session.is_in_window(sequence), "an answer outside its session's window");
                let bytes = counted_answer_bytes(&response);
                Arc::make_mut(&mut session.answers).insert(sequence, at, response);
                session.answer_bytes += bytes;
                class.answer_bytes += bytes;
                return class.expire_large_sessions();
            }
        }
    }

    /// Returns the stored answer to a client's write that was applied before, if there still is
    /// one. With this, a leader can answer a repeated write without another entry in the log.
    #[must_use]
    pub fn stored_answer(&self, session: u64, sequence: u64) -> Option<(LogId, Bytes)> {
        let find = |class: &SessionClass| class.sessions.get(&session)?.answers.get(sequence);
        find(&self.clients).or_else(|| find(&self.one_shots))
    }

    /// Returns the class that contains a session.
    fn class_of(&mut self, session: u64) -> Option<&mut SessionClass> {
        [&mut self.clients, &mut self.one_shots]
            .into_iter()
            .find(|class| class.sessions.contains_key(&session))
    }

    /// Sets the client that a session belongs to.
    pub fn set_owner(&mut self, session: u64, owner: ClientId) {
        let session = self.class_of(session).and_then(|class| class.sessions.get_mut(&session));
        if let Some(session) = session {
            session.owner = owner;
        }
    }

    /// Returns the client that a session belongs to, or `None` if the session does not exist.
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
            return Admission::Invalid("a sequence number below the lowest unacknowledged one");
        }
        // A late copy of a write must not move the window back: the answers below it are gone.
        let lowest = lowest.max(session.lowest_unacknowledged);
        if sequence.saturating_sub(lowest) >= WINDOW_MAX {
            return Admission::Invalid("more requests unacknowledged than a session may have");
        }

        session.last_use = at;
        self.answer_bytes -= session.drop_acknowledged_answers(lowest);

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

    /// Removes sessions until the answers are within their limit. Sessions below the average size stay, so that a
    /// client with large answers cannot expire the sessions of other clients.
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
            // The session was used after it was listed, so another one may be older.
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
    /// Returns `true` if this session may keep the answer to the request with this sequence number.
    fn is_in_window(&self, sequence: u64) -> bool {
        sequence.checked_sub(self.lowest_unacknowledged).is_some_and(|above| above < WINDOW_MAX)
    }

    /// Removes the stored answers and the withdrawals below the sequence number `lowest`, which the
    /// client no longer needs, and returns the bytes that they counted.
    fn drop_acknowledged_answers(&mut self, lowest: u64) -> u64 {
        self.lowest_unacknowledged = lowest;
        let mut bytes = 0;
        // Copy shared answers only if there is something to remove.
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

/// Compares only the state that is equal on all replicas. `by_use` is left out, because it is rebuilt when a snapshot
/// is restored.
impl PartialEq for SessionClass {
    fn eq(&self, other: &Self) -> bool {
        let Self { limits, sessions, by_use: _, answer_bytes } = self;
        (limits, sessions, answer_bytes) == (&other.limits, &other.sessions, &other.answer_bytes)
    }
}

impl Eq for SessionClass {}

impl PartialEq for ClientSession {
    fn eq(&self, other: &Self) -> bool {
        let Self {
            owner,
            last_use,
            listed_at: _,
            lowest_unacknowledged,
            answers,
            withdrawn,
            answer_bytes,
        } = self;
        (owner, last_use, answer_bytes) == (&other.owner, &other.last_use, &other.answer_bytes)
            && *lowest_unacknowledged == other.lowest_unacknowledged
            && (answers, withdrawn) == (&other.answers, &other.withdrawn)
    }
}

impl Eq for ClientSession {}

/// Returns the bytes that a stored answer counts towards the limit for answers.
fn counted_answer_bytes(response: &Bytes) -> u64 {
    response.len() as u64 + ANSWER_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These limits decide which sessions expire, and so which writes are applied. During a rolling
    /// upgrade, members of two versions apply the same log. With different limits, one would apply
    /// a write that the other refuses. So a limit may only change by an entry in the log, from
    /// which on the new value holds on all members.
    #[test]
    fn limits_that_are_equal_on_all_members() {
        let limits = |sessions_max, answer_bytes_max| Limits { sessions_max, answer_bytes_max };
        assert_eq!(Limits::CLIENTS, limits(16_384, 64 << 20));
        assert_eq!(Limits::ONE_SHOTS, limits(4096, 32 << 20));
        assert_eq!((WINDOW_MAX, ANSWER_OVERHEAD_BYTES), (1024, 64));
    }
}
