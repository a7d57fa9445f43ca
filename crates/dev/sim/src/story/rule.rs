//! The Raft rules that narrated events refer to, each with its location in the paper and the code.

/// A rule of Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "`Rule::text` describes each")]
pub enum Rule {
    Timeout,
    Campaign,
    Vote,
    OneVote,
    UpToDate,
    LiveLeader,
    Majority,
    SplitVote,
    HigherTerm,
    CheckQuorum,
    Append,
    LostEntry,
    Commit,
    OldTerm,
    LogMatching,
    Repair,
    Persistence,
    Answer,
    Snapshot,
    Learner,
    Joint,
    NewConfiguration,
    Compaction,
    ReadIndex,
    Read,
}

/// Description of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleText {
    /// The rule in one sentence.
    pub statement: &'static str,
    /// Section of the paper, such as `§5.2`, or of the thesis, such as `thesis 6.2`.
    pub section: &'static str,
    /// File in `lib/core/src/` that implements the rule.
    pub file: &'static str,
    /// Function in that file.
    pub function: &'static str,
}

/// Each rule with its section, file, function and statement.
#[rustfmt::skip]
const TEXTS: [(Rule, &str, &str, &str, &str); 25] = [
    (Rule::Timeout, "§5.2", "rules/election.rs", "on_election_timeout",
     "When its election timer expires, a follower tries to become the leader. It starts a new term only if a majority would vote for it (pre-vote), so that it cannot disrupt a working leader."),
    (Rule::Campaign, "§5.2", "raft.rs", "become_candidate",
     "A candidate increments its term, votes for itself, and sends RequestVote to all other servers."),
    (Rule::Vote, "§5.2", "rules/election.rs", "on_request_vote",
     "In each term, a server votes for the first candidate that asks and whose log is at least as up-to-date as its own."),
    (Rule::OneVote, "§5.2", "rules/election.rs", "find_vote_rejection",
     "A server votes at most once per term, and any two majorities overlap. A term therefore has at most one leader."),
    (Rule::UpToDate, "§5.4.1", "state/log.rs", "is_up_to_date",
     "A server denies its vote if its own log is more up-to-date: the later last term wins, then the longer log. This ensures that every leader has all committed entries."),
    (Rule::LiveLeader, "thesis 4.2.3", "rules/election.rs", "live_leader",
     "A server that has recently heard from a leader denies all votes and pre-votes."),
    (Rule::Majority, "§5.2", "rules/election.rs", "advance_campaign",
     "A candidate that receives votes from a majority of all voters becomes the leader of that term."),
    (Rule::SplitVote, "§5.2", "rules/election.rs", "draw_election_deadline",
     "If no candidate wins, each waits for a new random election timeout. Usually one of them times out well before the others."),
    (Rule::HigherTerm, "§5.1", "raft.rs", "observe_term",
     "A server that sees a higher term adopts it and becomes a follower. Requests with a lower term are rejected."),
    (Rule::CheckQuorum, "thesis 6.2", "rules/leading.rs", "step_down_deadline",
     "A leader steps down if no majority responds within an election timeout. In this implementation, it also steps down if it cannot commit."),
    (Rule::Append, "§5.3", "rules/leading.rs", "on_propose",
     "Only the leader creates entries. It appends a command to its own log and replicates it with AppendEntries."),
    (Rule::LostEntry, "§5.3", "rules/leading.rs", "advance_commit",
     "An uncommitted entry is neither applied nor acknowledged to the client. A later leader may overwrite it."),
    (Rule::Commit, "§5.3", "rules/leading.rs", "advance_commit",
     "A leader commits an entry of its own term once a majority has stored it. This also commits all earlier entries."),
    (Rule::OldTerm, "§5.4.2", "rules/leading.rs", "advance_commit",
     "A leader never commits an entry from a previous term by counting replicas."),
    (Rule::LogMatching, "§5.3", "rules/following.rs", "on_append_entries",
     "A follower accepts AppendEntries only if its log has an entry at prevLogIndex whose term is prevLogTerm. Otherwise the leader lowers nextIndex and retries."),
    (Rule::Repair, "§5.3", "rules/following.rs", "merge_entries",
     "If an existing entry conflicts with a new one (same index, different term), the follower deletes it and all that follow it."),
    (Rule::Persistence, "figure 2", "raft.rs", "restore",
     "currentTerm, votedFor and the log are written to disk before a server responds, so they survive a crash."),
    (Rule::Answer, "§8", "rules/replication.rs", "advance_apply",
     "A server applies only committed entries, and responds to the client after applying the command."),
    (Rule::Snapshot, "§7", "rules/snapshots.rs", "on_install_snapshot",
     "The leader sends InstallSnapshot if it has already discarded the next entry that a follower needs."),
    (Rule::Learner, "§6", "rules/change.rs", "advance_catch_up",
     "A new server first catches up as a non-voting member, so that commits do not have to wait for it."),
    (Rule::Joint, "§6", "state/quorum.rs", "highest_quorum_value",
     "During joint consensus, elections and commits need separate majorities of both the old and the new configuration."),
    (Rule::NewConfiguration, "§6", "rules/change.rs", "final_configuration",
     "Once the joint configuration is committed, the leader appends the new configuration."),
    (Rule::Compaction, "§7", "rules/snapshots.rs", "on_compacted",
     "A server may discard log entries once they are applied and a snapshot on its disk covers them."),
    (Rule::ReadIndex, "thesis 6.4", "rules/reads.rs", "begin_read_round",
     "A leader that has committed an entry of its own term uses its commit index as the read index."),
    (Rule::Read, "thesis 6.4", "rules/reads.rs", "end_read_round",
     "A read is answered once a majority has confirmed the leader and the read index is applied."),
];

impl Rule {
    /// Returns all rules.
    pub fn all() -> impl Iterator<Item = Self> {
        TEXTS.iter().map(|(rule, ..)| *rule)
    }

    /// Returns the description of the rule.
    #[must_use]
    pub const fn text(self) -> RuleText {
        let (_, section, file, function, statement) = TEXTS[self as usize];
        RuleText { statement, section, file, function }
    }

    /// Returns `true` if the rule applies to every command.
    #[must_use]
    pub const fn is_routine(self) -> bool {
        matches!(self, Self::Append | Self::Commit | Self::Answer)
    }
}
