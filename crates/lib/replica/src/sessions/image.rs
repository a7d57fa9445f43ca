//! Encodes the session table for snapshots, and validates it when a snapshot is decoded.

use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{Index, LogId};

use super::keys::KeyBody;
use super::{
    ANSWER_OVERHEAD_BYTES, ClientId, ClientSession, IdempotencyKeys, Limits, SessionClass,
    Sessions, counted_answer_bytes,
};

/// The session table as it is stored in snapshots. Equal tables encode to equal bytes.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SessionsBody {
    #[prost(message, repeated, tag = "1")]
    clients: Vec<SessionBody>,
    #[prost(message, repeated, tag = "2")]
    one_shots: Vec<SessionBody>,
    #[prost(message, repeated, tag = "3")]
    keys: Vec<KeyBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SessionBody {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    last_use: u64,
    #[prost(uint64, tag = "3")]
    lowest_unacknowledged: u64,
    #[prost(message, repeated, tag = "4")]
    answers: Vec<SessionAnswerBody>,
    #[prost(message, repeated, tag = "5")]
    withdrawn: Vec<WithdrawnBody>,
    /// ID of the client that owns the session, which is the hash of the client's secret. Empty if
    /// the session has no owner.
    #[prost(bytes = "bytes", tag = "6")]
    owner: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SessionAnswerBody {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
    #[prost(bytes = "bytes", tag = "4")]
    response: Bytes,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct WithdrawnBody {
    #[prost(uint64, tag = "1")]
    sequence: u64,
    #[prost(uint64, tag = "2")]
    index: u64,
    #[prost(uint64, tag = "3")]
    term: u64,
}

impl SessionsBody {
    /// Replaces every stored response with an empty one.
    pub(crate) fn clear_responses(&mut self) {
        for session in self.clients.iter_mut().chain(&mut self.one_shots) {
            for answer in &mut session.answers {
                answer.response = Bytes::new();
            }
        }
        for key in &mut self.keys {
            key.response = Bytes::new();
        }
    }
}

impl Sessions {
    /// Converts the session table to the form that is stored in snapshots.
    pub(crate) fn encode_sessions(&self) -> SessionsBody {
        SessionsBody {
            clients: self.clients.encode_sessions(),
            one_shots: self.one_shots.encode_sessions(),
            keys: self.keys.encode(),
        }
    }

    /// Decodes a session table from a snapshot. The decoded table must be consistent and must fit
    /// within the limits of `self`.
    pub(crate) fn decode_sessions(&self, image: SessionsBody) -> Result<Self, &'static str> {
        let clients = SessionClass::from_image(self.clients.limits, image.clients)?;
        let one_shots = SessionClass::from_image(self.one_shots.limits, image.one_shots)?;
        if clients.sessions.keys().any(|id| one_shots.sessions.contains_key(id)) {
            return Err("a session is listed as both long-lived and one-shot");
        }
        Ok(Self { clients, one_shots, keys: IdempotencyKeys::decode(image.keys)? })
    }
}

impl SessionClass {
    fn encode_sessions(&self) -> Vec<SessionBody> {
        let answer = |(sequence, at, response): &(u64, LogId, Bytes)| SessionAnswerBody {
            sequence: *sequence,
            index: at.index.0,
            term: at.term.0,
            response: response.clone(),
        };
        let withdrawn = |(sequence, at): (&u64, &LogId)| WithdrawnBody {
            sequence: *sequence,
            index: at.index.0,
            term: at.term.0,
        };
        let session = |(id, session): (&u64, &ClientSession)| SessionBody {
            id: *id,
            last_use: session.last_use.0,
            lowest_unacknowledged: session.lowest_unacknowledged,
            answers: session.answers.iter().map(answer).collect(),
            withdrawn: session.withdrawn.iter().map(withdrawn).collect(),
            owner: session.owner.to_bytes(),
        };
        self.sessions.iter().map(session).collect()
    }

    fn from_image(limits: Limits, image: Vec<SessionBody>) -> Result<Self, &'static str> {
        let mut class = Self::new(limits);
        for body in image {
            let id = body.id;
            let session = ClientSession::from_image(body)?;
            // A log entry uses at most one session, so `last_use` must be unique. A session's ID is
            // the index of the entry that registered it, so `last_use` cannot be lower than the ID.
            let is_repeated =
                class.sessions.contains_key(&id) || class.by_use.contains_key(&session.last_use);
            if is_repeated || session.last_use < Index(id) {
                return Err("a session has a duplicate ID or an invalid last-use index");
            }
            class.answer_bytes += session.answer_bytes;
            class.by_use.insert(session.last_use, id);
            class.sessions.insert(id, session);
        }

        if class.sessions.len() > limits.sessions_max
            || class.answer_bytes > limits.answer_bytes_max
        {
            return Err("the session table exceeds its size limits");
        }
        Ok(class)
    }
}

impl ClientSession {
    fn from_image(body: SessionBody) -> Result<Self, &'static str> {
        let mut session = Self {
            last_use: Index(body.last_use),
            listed_at: Index(body.last_use),
            lowest_unacknowledged: body.lowest_unacknowledged,
            ..Self::default()
        };

        for SessionAnswerBody { sequence, index, term, response } in body.answers {
            if !session.is_in_window(sequence) {
                return Err("a stored response is outside its session's window");
            }
            session.answer_bytes += counted_answer_bytes(&response);
            Arc::make_mut(&mut session.answers).insert(sequence, LogId::new(index, term), response);
        }

        // Unlike a response, a withdrawal may lie beyond the window; see `Sessions::withdraw`.
        for WithdrawnBody { sequence, index, term } in body.withdrawn {
            if sequence < session.lowest_unacknowledged || session.answers.get(sequence).is_some() {
                return Err("a withdrawn request was already acknowledged or applied");
            }
            session.answer_bytes += ANSWER_OVERHEAD_BYTES;
            session.withdrawn.insert(sequence, LogId::new(index, term));
        }

        session.owner =
            ClientId::from_bytes(&body.owner).ok_or("a session has an invalid owner ID")?;
        Ok(session)
    }
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::WINDOW_MAX;

    use super::*;

    fn table() -> Sessions {
        let mut sessions = Sessions::default();
        for at in [3, 4] {
            sessions.register(Index(at), false);
        }
        sessions.register(Index(5), true);
        for (at, session, sequence, lowest) in
            [(6, 3, 1, 1), (7, 3, 2, 1), (8, 5, 1, 0), (9, 3, 3, 2)]
        {
            sessions.begin_write(Index(at), session, sequence, lowest);
            sessions.record_answer(
                session,
                sequence,
                LogId::new(at, 2),
                Bytes::from(format!("{at}")),
            );
        }
        sessions
    }

    #[test]
    fn a_table_is_restored_with_its_owners_and_fences() {
        let mut sessions = table();
        let restore = |table: &Sessions| table.decode_sessions(table.encode_sessions());
        sessions.set_owner(3, ClientId::of_secret(7));
        // A withdrawal (fence) may lie beyond the window.
        let sequence = 1 + WINDOW_MAX;
        let request = raftwright_protocol::RequestName { session: 4, sequence };
        sessions.withdraw(LogId::new(10, 2), request).expect("a fence");
        assert_eq!(restore(&sessions).as_ref(), Ok(&sessions));
        sessions.begin_write(Index(11), 4, sequence + 1, sequence + 1);
        assert_eq!(restore(&sessions), Ok(sessions), "after the window has moved past the fence");
    }

    #[test]
    fn a_copy_shares_the_answers_until_the_next_write() {
        let mut sessions = table();
        let copy = sessions.clone();
        let before = sessions.encode_sessions();
        let answers = |table: &Sessions, id| Arc::clone(&table.clients.sessions[&id].answers);
        assert!(Arc::ptr_eq(&answers(&sessions, 3), &answers(&copy, 3)));
        sessions.begin_write(Index(10), 3, 4, 3);
        sessions.record_answer(3, 4, LogId::new(10, 2), Bytes::new());
        let kept: Vec<u64> = answers(&sessions, 3).iter().map(|answer| answer.0).collect();
        assert_eq!(kept, [3, 4]);
        assert_eq!(copy.encode_sessions(), before);
    }

    #[test]
    fn invalid_tables_are_rejected() {
        let image = table().encode_sessions();
        let mut same_last_use = image.clone();
        same_last_use.clients[1].last_use = 9;
        let mut used_too_early = image.clone();
        used_too_early.clients[1].last_use = 3;
        let mut in_both_classes = image.clone();
        in_both_classes.one_shots[0].id = 3;
        let mut below_window = image.clone();
        below_window.clients[0].lowest_unacknowledged = 3;
        let mut above_window = image.clone();
        above_window.clients[0].answers[0].sequence = 1 << 40;
        for wrong in [same_last_use, used_too_early, in_both_classes, below_window, above_window] {
            assert!(Sessions::default().decode_sessions(wrong.clone()).is_err(), "{wrong:?}");
        }

        let limits = Limits { sessions_max: 1, ..Limits::CLIENTS };
        let small = Sessions::with_limits(limits, Limits::ONE_SHOTS);
        assert_eq!(small.decode_sessions(image), Err("the session table exceeds its size limits"));
    }
}
