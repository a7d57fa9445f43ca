//! Writes with an idempotency key: how the leader admits them, and how every member applies them.
//!
//! Whether a write is a repeat is decided when its entry is applied, because only the log orders concurrent calls. The
//! leader cannot decide it earlier: the first call may still be in the log unapplied, or a newer leader may have
//! applied it.
//!
//! For the same reason, the leader does not answer "not applied" when the state machine refuses to admit the command.
//! For example, the first call fills the quota, and its repeat no longer fits. The leader appends the key and the
//! reason without the command. That entry gets the first response if there is one, and the refusal otherwise.

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_log::Kind;
use raftwright_protocol::payload::CommandKey;
use raftwright_protocol::{Answer, IdempotencyKey, Outcome, Reason, UserId};
use xxhash_rust::xxh3::xxh3_128;

use super::proposals::{QueuedRequest, SessionPosition};
use super::{Halt, Machine, Origin, Replica};
use crate::state_machine::stored_response;

impl Replica {
    /// Queues a client's command with an idempotency key for the log.
    pub(super) fn queue_keyed_command(
        &mut self,
        origin: Origin,
        position: SessionPosition,
        key: IdempotencyKey,
        command: Bytes,
    ) {
        let key = CommandKey { key, command_hash: xxh3_128(&command).to_be_bytes() };
        let header = self.command_header(position).with_user(origin.user).with_key(key);
        let mut queued = QueuedRequest { origin, kind: Kind::KEYED_COMMAND, header, command };
        let mut admitted = self.admit_request(&queued);
        if let Err(reason @ (Reason::Full { .. } | Reason::Invalid(_))) = &admitted {
            queued.kind = Kind::REFUSED_COMMAND;
            queued.command = serde_json::to_vec(reason).expect("a reason is valid JSON").into();
            admitted = self.admit_request(&queued);
        }
        let Err(reason) = admitted else { return self.proposals.queue(queued) };

        // No entry can be appended, for example because the disk is full. A stored response is committed, so a repeat
        // can still get it.
        match self.machine.sessions().keys.first_response(origin.user, key) {
            Ok(Some((at, response))) => self.ready.reply(origin, Answer::Written { at, response }),
            Ok(None) | Err(_) => self.ready.refuse(origin, Outcome::NotApplied, reason),
        }
    }
}

impl Machine {
    /// Calls `apply` for the entry at `at` if the user has not used the key yet, and stores the response. Returns the
    /// position and the response of the first write with the key, or the reason why nothing was applied.
    pub(super) fn apply_once_for_key(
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
        if let Err(reason) = self.sessions.keys.check_room() {
            return Ok(Err(reason));
        }
        let result = apply(self)?;
        // A refused write does not use up its key, so the caller can try it again.
        if let Ok(response) = &result {
            self.sessions.keys.insert(user, key, at, self.time, &stored_response(response));
        }
        Ok(result.map(|response| (at, response)))
    }
}
