//! The record of one call.

use std::time::Instant;

use raftwright_handlers::Status;

use super::effects::Effects;
use super::subject::Subject;
use crate::method::Method;

/// The statistics use this many bytes of a key.
pub(crate) const KEY_BYTES: usize = 96;

/// What is known about a call. It keeps none of the request's buffers alive, except for the audit log.
pub(crate) struct CallRecord {
    /// The name in `raft top` and in the log, such as `Put`. Without a name, only the audit log sees the call.
    pub(crate) name: &'static str,
    /// Set if the call counts in the gRPC metrics.
    pub(crate) grpc: Option<Method>,
    pub(crate) pace: Pace,
    /// Whether it claims to be a read with which the console refreshes its page.
    pub(crate) is_of_console: bool,
    /// The first key or range that the request names.
    pub(crate) key: KeyStart,
    pub(crate) range_end: KeyStart,
    pub(crate) request_bytes: usize,
    pub(crate) response_bytes: usize,
    pub(crate) began: Instant,
    /// When the whole request had arrived.
    pub(crate) received: Option<Instant>,
    /// When the call last got an answer from the cluster: a commit, or a read index.
    pub(crate) answered: Option<Instant>,
    /// When its response was ready. `None` if it has failed, or if its client has not waited.
    pub(crate) responded: Option<Instant>,
    /// Whether the response is a stream, or so large that its values are read while it is sent.
    pub(crate) is_sent_later: bool,
    /// Whether a stream has reached its regular end.
    pub(crate) is_complete: bool,
    pub(crate) error: Option<Box<Status>>,
    /// What the call has done, if the audit log wants it and does not have it yet.
    pub(crate) effects: Option<Box<Effects>>,
}

/// What a call's duration says about the server.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// The call should be quick.
    Quick,
    /// It is slow by design, for example because it hashes a password.
    Slow,
    /// Nothing, because it waits for other clients or for changes.
    Waits,
}

/// The beginning of a key.
pub(crate) struct KeyStart([u8; KEY_BYTES], usize);

impl KeyStart {
    fn set(&mut self, key: &[u8]) {
        self.1 = key.len().min(KEY_BYTES);
        self.0[..self.1].copy_from_slice(&key[..self.1]);
    }

    pub(crate) fn get(&self) -> &[u8] {
        &self.0[..self.1]
    }
}

impl CallRecord {
    pub(crate) const fn new(name: &'static str, pace: Pace, began: Instant) -> Self {
        Self {
            name,
            grpc: None,
            pace,
            is_of_console: false,
            key: KeyStart([0; KEY_BYTES], 0),
            range_end: KeyStart([0; KEY_BYTES], 0),
            request_bytes: 0,
            response_bytes: 0,
            began,
            received: None,
            answered: None,
            responded: None,
            is_sent_later: false,
            is_complete: false,
            error: None,
            effects: None,
        }
    }

    pub(crate) fn set_subject(&mut self, subject: Option<Subject<'_>>) {
        let Some(subject) = subject else { return };
        self.key.set(subject.key);
        self.range_end.set(subject.end);
        if let Some(effects) = &mut self.effects {
            effects.set_subject(subject);
        }
    }

    /// Returns `ok`, the text of the error, or `unknown` if the client has not waited.
    pub(crate) fn result(&self) -> &str {
        match (&self.error, self.responded) {
            (Some(status), _) => &status.text,
            // The outcome of a watcher follows later, on its stream.
            (None, Some(_)) if self.name == "WatchCreate" => "requested",
            (None, Some(_)) => "ok",
            (None, None) => "unknown",
        }
    }
}
