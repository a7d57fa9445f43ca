//! Notices of a node, as `tracing` events with the target `raft`.

use std::collections::BTreeSet;
use std::io;
use std::thread::{self, JoinHandle};

use raftwright_protocol::refused::{HelloReason, HelloRefused};
use raftwright_server::notice::{Notice, Remedy, escaped};
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, debug, dispatcher, error, info, warn};

/// Maximum number of different refusals that are reported. More would not help the reader.
const REFUSALS_MAX: usize = 256;

/// Maximum number of other different messages about servers and clients that are reported.
const MESSAGES_MAX: usize = 64;

/// Emits a notice for the operator as a `tracing` event. Its field `remedy` names the method of `Admin` or `Builder`
/// that helps, and `server`, `member`, `replaces` and `contact` have the arguments. The program puts that into its own
/// words. Changes of the leader have the fields `leader` and `term`.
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
        Notice::ChangeNeeded { remedy: Remedy { server, replaces, contact }, .. } => {
            let remedy = if replaces.is_some() { "replace_member" } else { "add_member" };
            warn!(target: "raft", remedy, server, replaces, contact, "{text}");
        }
        Notice::Diverged { remedy: Remedy { server, replaces, contact }, .. } => {
            error!(target: "raft", remedy = "replace_member", server, replaces, contact, "{text}");
        }
        Notice::Outvoted { address, .. } => {
            error!(target: "raft", remedy = "resync", server = address, "{text}")
        }
        Notice::NoSpace { .. } | Notice::Damaged(_) | Notice::LostEntries(_) => {
            error!(target: "raft", "{text}")
        }
    }
}

/// Emits one of the recent events of the status, such as a vote or a lost connection.
pub(crate) fn emit_event(kind: &str, text: &str) {
    debug!(target: "raft", kind, "{}", escaped(text));
}

/// Starts a thread whose `tracing` events go to the subscriber of the current thread.
///
/// # Errors
/// The operating system cannot provide another thread.
pub fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> io::Result<JoinHandle<T>> {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    thread::Builder::new().name(name.into()).spawn(move || {
        if subscriber.is::<NoSubscriber>() {
            // The program may still set a global subscriber, which then receives the events.
            return run();
        }
        dispatcher::with_default(&subscriber, run)
    })
}

/// Messages about other servers and clients that were reported already. Other servers retry for
/// ever, and would cause the same messages again.
#[derive(Debug, Default)]
pub(crate) struct Reported {
    refusals: BTreeSet<String>,
    denials: BTreeSet<String>,
    messages: BTreeSet<String>,
}

impl Reported {
    /// Remembers a refusal. Returns `true` if it is to be reported: the refusal is new, and the limit
    /// is not reached.
    pub(crate) fn insert_refusal(&mut self, refused: &HelloRefused) -> bool {
        // The expected server was added again under another id. A dialler of the old id is about to
        // receive the new configuration.
        if let HelloReason::WrongNode { believed } = &refused.reason
            && [refused.refuser.incarnation, refused.refused.incarnation]
                .iter()
                .any(|incarnation| believed.incarnation == Some(*incarnation))
        {
            return false;
        }
        self.refusals.len() < REFUSALS_MAX && self.refusals.insert(refused.to_string())
    }

    /// Remembers a denial of access. Returns `true` if it is new and within the limit. Unknown
    /// peers can cause any number of denials, so they have a limit of their own.
    pub(crate) fn insert_denial(&mut self, text: &str) -> bool {
        self.denials.len() < MESSAGES_MAX && self.denials.insert(text.to_owned())
    }

    /// Remembers a message. Returns `true` if it is new and within the limit.
    pub(crate) fn insert_message(&mut self, text: &str) -> bool {
        self.messages.len() < MESSAGES_MAX && self.messages.insert(text.to_owned())
    }
}
