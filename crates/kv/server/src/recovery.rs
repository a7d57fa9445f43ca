//! Describes the initial state of a recovered or restored cluster to the operator. The
//! `raft backup` commands and the log of a server started with `--force-new-cluster` share these
//! messages.

use std::fmt;

use bytes::Bytes;
use raftwright::backup::{NewCluster, Restore, Survivor};
use raftwright_store::{Keys, Only, Query, Range, StoreAnswer};

pub use crate::startup::force_new_cluster::check_former_peers;

/// A summary of what the state machine in a snapshot contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemCounts {
    /// Messages in the message log.
    pub messages: u64,
    /// Keys in the key-value store.
    pub keys: u64,
    /// Current revision of the key-value store.
    pub revision: u64,
}

impl ItemCounts {
    /// Collects the counts by querying the store. `ask` takes an encoded query and returns the
    /// encoded response.
    #[must_use]
    pub fn of(ask: impl Fn(&[u8]) -> Bytes) -> Self {
        let ask = |query: Query| StoreAnswer::decode(&ask(&query.encode()));
        let messages = match ask(Query::Count) {
            Ok(StoreAnswer::Count(count)) => count,
            _ => 0,
        };
        let keys = Keys::prefix(Vec::new());
        let range = Range { only: Only::Count, ..Range::of(keys) };
        let (keys, revision) = match ask(Query::Range(range)) {
            Ok(StoreAnswer::Range { revision, found }) => (found.count, revision),
            _ => (0, 0),
        };
        Self { messages, keys, revision }
    }
}

impl fmt::Display for ItemCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |count| if count == 1 { "" } else { "s" };
        let Self { messages, keys, .. } = *self;
        write!(f, "{messages} message{} and {keys} key{}", plural(messages), plural(keys))
    }
}

/// Returns the facts that an operator must know about a recovery, one per line: which member's data
/// is used, what is lost, and how clients are affected.
#[must_use]
pub fn describe_recovery(recovery: &Restore, survivor: &Survivor) -> Vec<String> {
    let counts = ItemCounts::of(|query| recovery.query(query));
    let mut facts = survivor.warnings.clone();
    facts.insert(1, format!("this member has {counts}; its last entry is {}", recovery.new.at));
    facts.insert(facts.len() - 1, describe_revisions(&recovery.new, counts));
    facts
}

/// Describes the revision at which the new cluster continues, and what that means for clients.
#[must_use]
pub fn describe_revisions(new: &NewCluster, counts: ItemCounts) -> String {
    let revision = counts.revision;
    if new.revision_bump == 0 {
        format!(
            "the revision stays {revision}; restart all clients that have seen a write that is now \
             missing, or their watches will silently miss changes"
        )
    } else {
        let bumped =
            revision.saturating_add(new.revision_bump).saturating_add(new.revision_bump_for_age);
        let or_more = if new.revision_bump_for_age > 0 { " or more," } else { "" };
        format!(
            "revision {revision} is increased to {bumped}{or_more} and all older revisions are \
             compacted, so existing watches fail with an error and clients reload their data. \
             Restart any client that has already seen revisions that high"
        )
    }
}
