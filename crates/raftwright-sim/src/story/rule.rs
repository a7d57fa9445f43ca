//! The rules of Raft that stories name, each with its place in the paper and in the code.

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
}

/// Description of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RuleText {
    /// The rule in one sentence.
    pub statement: &'static str,
    /// Section of the paper, such as `§5.2`, or of the thesis, such as `thesis 6.2`.
    pub section: &'static str,
    /// File in `raftwright-core/src/` that implements the rule.
    pub file: &'static str,
    /// Function in that file.
    pub function: &'static str,
}

/// Each rule with its section, file, function and statement.
#[rustfmt::skip]
const TEXTS: [(Rule, &str, &str, &str, &str); 22] = [
    (Rule::Timeout, "§5.2", "rules/election.rs", "on_election_timeout",
     "A follower whose timer runs out tries to become the leader. It begins a new term only if a majority would vote for it (pre-vote), so that it does not disturb a working leader."),
    (Rule::Campaign, "§5.2", "raft.rs", "become_candidate",
     "A candidate begins a new term, votes for itself, and asks all others for their votes."),
    (Rule::Vote, "§5.2", "rules/election.rs", "on_request_vote",
     "A server votes for the first candidate of a term that asks, unless the candidate's log is behind its own."),
    (Rule::OneVote, "§5.2", "rules/election.rs", "find_vote_refusal",
     "A server has one vote in each term, and any two majorities share a server. So a term has at most one leader."),
    (Rule::UpToDate, "§5.4.1", "state/log.rs", "is_up_to_date",
     "A server refuses a candidate whose log is behind its own: the term of the last entry counts first, then the length. So every leader has all committed entries."),
    (Rule::LiveLeader, "thesis 4.2.3", "rules/election.rs", "live_leader",
     "A server that still hears from a leader helps no candidate."),
    (Rule::Majority, "§5.2", "rules/election.rs", "advance_campaign",
     "A candidate with the votes of a majority of all voters is the leader for that term."),
    (Rule::SplitVote, "§5.2", "rules/election.rs", "draw_election_deadline",
     "If no candidate wins, each waits for a new random time. So one of them is usually first in the next term."),
    (Rule::HigherTerm, "§5.1", "raft.rs", "observe_term",
     "A server that sees a higher term takes that term and becomes a follower. A lower term is refused."),
    (Rule::CheckQuorum, "thesis 6.2", "rules/leading.rs", "step_down_deadline",
     "A leader steps down if no majority answers it. In this program, it also does if it cannot commit."),
    (Rule::Append, "§5.3", "rules/leading.rs", "on_propose",
     "Only the leader adds entries. It appends a command to its own log, and sends it to the followers."),
    (Rule::LostEntry, "§5.3", "rules/leading.rs", "advance_commit",
     "An entry that is not committed is not applied and not confirmed. A later leader may replace it."),
    (Rule::Commit, "§5.3", "rules/leading.rs", "advance_commit",
     "A leader commits an entry of its own term when a majority has it on disk. All entries before it are committed too."),
    (Rule::OldTerm, "§5.4.2", "rules/leading.rs", "advance_commit",
     "A leader never commits an entry of an earlier term by counting its copies."),
    (Rule::LogMatching, "§5.3", "rules/following.rs", "on_append_entries",
     "A follower accepts entries only if its log has the entry before them, with the same term."),
    (Rule::Repair, "§5.3", "rules/following.rs", "merge_entries",
     "If a follower's entry differs from the leader's, the follower removes it and all entries after it."),
    (Rule::Persistence, "figure 2", "raft.rs", "restore",
     "Term, vote and log are on disk before a server answers, so they survive a crash."),
    (Rule::Answer, "§8", "rules/replication.rs", "advance_apply",
     "A server applies only committed entries. The client gets its confirmation after that."),
    (Rule::Snapshot, "§7", "rules/snapshots.rs", "on_install_snapshot",
     "A follower gets a snapshot if the leader no longer has the entries that it lacks."),
    (Rule::Learner, "§6", "rules/change.rs", "advance_catch_up",
     "A new member first copies the log without a vote, so that commits do not wait for it."),
    (Rule::Joint, "§6", "state/quorum.rs", "highest_quorum_value",
     "While the voters change, each election and each commit needs a majority of the old voters and a majority of the new voters."),
    (Rule::NewConfiguration, "§6", "rules/change.rs", "final_configuration",
     "When the joint configuration is committed, the leader appends one with only the new voters."),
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

    /// Returns `true` if the rule acts for every command.
    #[must_use]
    pub const fn is_routine(self) -> bool {
        matches!(self, Self::Append | Self::Commit | Self::Answer)
    }
}
