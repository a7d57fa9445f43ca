//! Describes the state with which a recovered or restored cluster begins. The log of a forced start and the commands of `raft`
//! tell the operator the same facts.

use std::fmt;

use bytes::Bytes;
use raftwright::backup::{NewCluster, Restore, Survivor};
use raftwright_store::standby::Phase;
use raftwright_store::{Answer, Keys, Only, Query, Range};

/// Numbers of items that the state machine in a snapshot contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ItemCounts {
    /// Messages in the message log.
    pub messages: u64,
    /// Keys in the key-value store.
    pub keys: u64,
    /// Current revision of the key-value store.
    pub revision: u64,
    /// Phase of a standby that is not promoted.
    pub standby: Option<Phase>,
}

impl ItemCounts {
    /// `ask` answers queries of the store.
    #[must_use]
    pub fn of(ask: impl Fn(&[u8]) -> Bytes) -> Self {
        let ask = |query: Query| Answer::decode(&ask(&query.encode()));
        let messages = match ask(Query::Count) {
            Ok(Answer::Count(count)) => count,
            _ => 0,
        };
        let keys = Keys::prefix(Vec::new());
        let range = Range { keys, revision: 0, limit: 0, only: Only::Count };
        let (keys, revision) = match ask(Query::Range(range)) {
            Ok(Answer::Range { revision, found }) => (found.count, revision),
            _ => (0, 0),
        };
        let standby = match ask(Query::Standby) {
            Ok(Answer::Standby(Some(state))) if state.phase != Phase::Promoted => Some(state.phase),
            _ => None,
        };
        Self { messages, keys, revision, standby }
    }
}

impl fmt::Display for ItemCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = |count| if count == 1 { "" } else { "s" };
        let Self { messages, keys, .. } = *self;
        write!(f, "{messages} message{} and {keys} key{}", plural(messages), plural(keys))
    }
}

/// Returns what an operator must know about a recovery: whose data it is, what is lost, and what clients will see.
#[must_use]
pub fn describe_recovery(recovery: &Restore, survivor: &Survivor) -> Vec<String> {
    let holding = ItemCounts::of(|query| recovery.query(query));
    let mut facts = survivor.warnings.clone();
    facts.insert(1, format!("it holds {holding}; its last entry is {}", recovery.new.at));
    facts.insert(facts.len() - 1, describe_revisions(&recovery.new, holding));
    facts
}

/// Tells the user how a new cluster continues with this state, and what that means for clients.
#[must_use]
pub fn describe_revisions(new: &NewCluster, holding: ItemCounts) -> String {
    let revision = holding.revision;
    match new.keeps_revisions {
        _ if holding.standby == Some(Phase::Importing) => {
            "it is a standby without data: its first import had not finished".into()
        }
        _ if holding.standby.is_some() => format!(
            "it remains a standby at revision {revision}, and refuses writes. Start it with --source to follow \
             again, or promote it: raft standby cutover --source-lost"
        ),
        false => format!(
            "revision {revision} is raised by at least a billion, and all older ones are compacted: \
             watches end with an error, and clients read again"
        ),
        true => format!(
            "the revision stays {revision}. Restart all clients that have seen a higher one: their \
             watches would miss changes without an error"
        ),
    }
}
