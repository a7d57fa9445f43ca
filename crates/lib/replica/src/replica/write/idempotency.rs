//! Writes with an idempotency key: how the leader admits them and how each member applies them.
//!
//! Client sessions deduplicate the client library's own retries. They do not help if the
//! application repeats a write, for example through another member. The application can attach an
//! *idempotency key* to the write instead. Only the first write with a given key is applied, and
//! duplicates receive its response.
//!
//! Duplicates are detected when the entry is applied, because only the log orders concurrent
//! writes. The leader cannot decide at admission: the first write may be in the log but not applied
//! yet, or a newer leader may have applied it.
//!
//! For the same reason, the leader must not simply answer "not applied" when the state machine
//! rejects the command at admission. For example:
//!
//! 1. A write with key K is applied as entry 40 and fills the quota. Its response is lost.
//! 2. The application repeats the write with key K, and the state machine rejects it because the
//!    quota is full. Answering "not applied" would be wrong.
//! 3. The leader appends entry 41, which contains the key and the reason for the rejection, but not
//!    the command.
//! 4. Applying entry 41 finds key K and returns the response of entry 40. If the key were unknown,
//!    it would return the rejection.

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::Kind;
use raftwright_protocol::payload::CommandKey;
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::{Answer, IdempotencyKey, Outcome, Reason, UserId};
use xxhash_rust::xxh3::xxh3_128;

use crate::replica::write::proposals::QueuedRequest;
use crate::replica::{Halt, Machine, Origin, Replica};
use crate::state_machine::stored_response;

impl Replica {
    /// Queues a client's command with an idempotency key for the log.
    pub(crate) fn queue_keyed_command(
        &mut self,
        origin: Origin,
        position: SessionPosition,
        key: IdempotencyKey,
        command: Bytes,
    ) {
        let command_hash = xxh3_128(&command).to_be_bytes();
        let key =
            CommandKey { key, command_hash, table_bytes_max: self.limits.key_table_bytes_max };
        let start = self.command_header(Some(position)).with_user(origin.user);
        let (kind, header) = match origin.address {
            Some(address) => (
                Kind::ADDRESSED_COMMAND,
                start.with_client(address, self.certificate_to_log(&origin), true),
            ),
            None => (Kind::KEYED_COMMAND, start),
        };
        let mut queued = QueuedRequest { origin, kind, header: header.with_key(key), command };
        let mut admitted = self.admit_request(&queued);
        // The write may be a duplicate, so send the rejection through the log. See the module
        // documentation.
        if let Err(reason @ (Reason::Full { .. } | Reason::Invalid(_))) = &admitted {
            queued.kind = Kind::REJECTED_COMMAND;
            queued.header = start.with_key(key);
            queued.command =
                serde_json::to_vec(reason).expect("a reason serializes to JSON").into();
            admitted = self.admit_request(&queued);
        }
        let reason = match admitted {
            Ok(copied_bytes) => return self.proposals.queue(queued, copied_bytes),
            Err(reason) => reason,
        };

        // No entry can be appended, for example because the disk is full. A duplicate can still be
        // answered if the first response is already stored, because that response is committed.
        match self.sessions().and_then(|it| it.keys.first_response(origin.user, key)) {
            Ok(Some((at, response))) => self.ready.reply(origin, Answer::Written { at, response }),
            Ok(None) | Err(_) => self.ready.reject(origin, Outcome::NotApplied, reason),
        }
    }
}

impl Machine {
    /// Calls `apply` for the entry at `at` and stores its response, unless `user` has already used
    /// `key`.
    ///
    /// Returns the log position and the response of the first write with this key. The inner error
    /// rejects this write, and the outer error halts the member.
    pub(crate) fn apply_once_for_key(
        &mut self,
        at: LogId,
        user: UserId,
        key: CommandKey,
        apply: impl FnOnce(&mut Self) -> Result<Result<Bytes, Reason>, Halt>,
    ) -> Result<Result<(LogId, Bytes), Reason>, Halt> {
        match self.sessions.keys.first_response(user, key) {
            Ok(None) => {}
            Ok(Some(first)) => return Ok(Ok(first)),
            Err(reason) => return Ok(Err(reason)),
        }
        if let Err(reason) = self.sessions.keys.check_room(key) {
            return Ok(Err(reason));
        }
        let result = apply(self)?;
        // A rejected write does not consume its key, so the caller can retry with the same key.
        if let Ok(response) = &result {
            self.sessions.keys.insert(user, key, at, self.time, &stored_response(response));
        }
        Ok(result.map(|response| (at, response)))
    }
}
