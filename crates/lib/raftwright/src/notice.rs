//! Logs a node's notices, its messages for the operator, as `tracing` events with the target
//! `raft`.

use std::io;
use std::thread::{self, JoinHandle};

use raftwright_replica::notice::{Notice, Remedy, escaped};
use tracing::{debug, error, info, warn};

use crate::log_context::LogContext;

/// Logs a notice as a `tracing` event.
///
/// If the operator can fix the problem, the `remedy` field names the `Admin` or `Builder` method to
/// use, and the fields `server`, `member`, `replaces` and `contact` hold its arguments. The
/// application can turn these fields into a hint in its own terms, such as a command line. Leader
/// changes carry the fields `leader` and `term`.
pub(crate) fn emit(notice: &Notice) {
    let text = notice.to_string();
    let text = escaped(&text);
    match notice {
        Notice::Fact(_) => info!(target: "raft", "{text}"),
        Notice::Leads { address, term, .. } => {
            info!(target: "raft", leader = address, term, "{text}")
        }
        Notice::NoLeader { term } => info!(target: "raft", term, "{text}"),
        Notice::Warning(_) => warn!(target: "raft", "{text}"),
        Notice::Unreachable { bind, .. } => {
            warn!(target: "raft", remedy = "bind", server = bind, "{text}")
        }
        Notice::AwaitsInit { address } => {
            warn!(target: "raft", remedy = "init", server = address, "{text}")
        }
        Notice::OtherAddress { member, address, .. } => {
            let member = member.to_string();
            warn!(target: "raft", remedy = "change_address", member, server = address, "{text}")
        }
        Notice::LacksSecret { .. } => warn!(target: "raft", remedy = "join", "{text}"),
        Notice::AwaitsAddition(Remedy { server, contact, .. }) => {
            info!(target: "raft", remedy = "add_member", server, contact, "{text}");
        }
        Notice::ChangeNeeded { remedy: Remedy { server, replaces, contact }, .. } => {
            let remedy = if replaces.is_some() { "replace_member" } else { "add_member" };
            warn!(target: "raft", remedy, server, replaces, contact, "{text}");
        }
        Notice::Diverged { remedy: Remedy { server, replaces, contact }, .. } => {
            error!(target: "raft", remedy = "replace_member", server, replaces, contact, "{text}");
        }
        Notice::HashMismatch { address, .. } => {
            error!(target: "raft", remedy = "resync", server = address, "{text}")
        }
        Notice::NoSpace { .. } | Notice::Corrupt(_) | Notice::LostEntries(_) => {
            error!(target: "raft", "{text}")
        }
    }
}

/// Logs one of the recent events that the status lists, such as a vote or a lost connection, at
/// debug level.
pub(crate) fn emit_event(kind: &str, text: &str) {
    debug!(target: "raft", kind, "{}", escaped(text));
}

/// Spawns a named thread whose `tracing` events go to the current thread's subscriber, inside the
/// current span.
///
/// # Errors
/// Fails if the operating system cannot create a thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let context = LogContext::current();
    thread::Builder::new().name(name.into()).spawn(move || {
        let _entered = context.enter();
        run()
    })
}
