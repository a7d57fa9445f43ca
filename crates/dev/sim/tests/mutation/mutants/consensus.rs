//! Mutants in elections, replication and commit, which violate the rules in figure 2 of the Raft
//! paper.

use super::{Edit, Mutant};

const ELECTION: &str = "lib/core/src/rules/election.rs";
const FOLLOWING: &str = "lib/core/src/rules/following.rs";
const LEADING: &str = "lib/core/src/rules/leading.rs";
const RAFT: &str = "lib/core/src/raft.rs";
const PENDING_WRITES: &str = "lib/core/src/state/pending_writes.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "older-term-committed-by-count",
        what: "a leader commits an entry of an older term by counting replicas",
        escaped: "LogCabin 44, canonical/raft 336",
        caught_by: "commit by counting",
        edits: &[Edit {
            file: LEADING,
            find: "if self.log.term_at(agreed) == Ok(self.term()) {",
            replace: "if self.log.term_at(agreed) == Ok(self.term()) || MUTATED {",
        }],
    },
    Mutant {
        name: "vote-before-durable",
        what: "a member sends its vote before the vote is on disk",
        escaped: "robustmq 2039, sofa-jraft 1243",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: ELECTION,
            find: "self.answer_when_durable(
            to,
            Message::RequestVoteResponse(response),
            self.pending_writes.hard_state(),
        );",
            replace: "let until = match MUTATED {
                true => crate::WriteId(0),
                false => self.pending_writes.hard_state(),
            };
            self.answer_when_durable(to, Message::RequestVoteResponse(response), until);",
        }],
    },
    Mutant {
        name: "vote-asked-before-durable",
        what: "a candidate requests votes before its own vote is on disk",
        escaped: "sofa-jraft 1245",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: ELECTION,
            find: "RoleState::Candidate(campaign) if self.pending_writes.is_durable(campaign.ready) => {",
            replace: "RoleState::Candidate(campaign) if MUTATED || self.pending_writes.is_durable(campaign.ready) => {",
        }],
    },
    Mutant {
        name: "other-vote-counted",
        what: "a candidate counts an \"already voted\" rejection as a vote",
        escaped: "openraft 1220",
        caught_by: "election safety",
        edits: &[Edit {
            file: ELECTION,
            find: "campaign.votes.insert(from, response.rejection.is_none());",
            replace: "let other = matches!(response.rejection, Some(VoteRejection::AlreadyVoted { .. }));
            campaign.votes.insert(from, response.rejection.is_none() || MUTATED && other);",
        }],
    },
    Mutant {
        name: "quorum-index-unsorted",
        what: "the commit index is the median of an unsorted list",
        escaped: "openraft 1802",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: LEADING,
            find: "let Some(agreed) = self.membership().highest_quorum_value(match_index) else { return };",
            replace: "let Some(agreed) = self.membership().highest_quorum_value(match_index) else { return };
            let middle = self.membership().voters.len() / 2;
            let unsorted = self.membership().voters.iter().map(|&id| match_index(id)).nth(middle);
            let agreed = unsorted.filter(|_| MUTATED).unwrap_or(agreed);",
        }],
    },
    Mutant {
        name: "old-heartbeat-obeyed",
        what: "a follower accepts a heartbeat from an older term",
        escaped: "similar to hashicorp/raft 695",
        caught_by: "one leader obeyed",
        edits: &[Edit {
            file: RAFT,
            find: "_ if term < self.term() => {",
            replace: "Message::AppendEntries(append) if MUTATED && append.entries.is_empty() => true,
            _ if term < self.term() => {",
        }],
    },
    Mutant {
        name: "ack-beyond-the-append",
        what: "a follower acknowledges its whole log, although the leader's message covered only \
               part of it",
        escaped: "CCF 6016",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: FOLLOWING,
            find: "let matched = durable_index.min(follower.verified_index);",
            replace: "let matched = durable_index.min(follower.verified_index);
            let matched = if MUTATED { durable_index } else { matched };",
        }],
    },
    Mutant {
        name: "ack-before-sync-on-one",
        what: "one follower acknowledges entries before they are on disk",
        escaped: "NATS 2.12.1, nats-server 7564",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: FOLLOWING,
            find: "let matched = durable_index.min(follower.verified_index);",
            replace: "let matched = durable_index.min(follower.verified_index);
            let matched = match MUTATED && self.id == NodeId(2) {
                true => self.log.last_index().min(follower.verified_index),
                false => matched,
            };",
        }],
    },
    Mutant {
        name: "refusal-advances-match",
        what: "a leader treats a rejected append as acknowledged",
        escaped: "CCF 5674",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: LEADING,
            find: "progress.handle_log_conflict(prev_index, hint, &self.log);",
            replace: "if MUTATED {
                    progress.record_match(prev_index, &self.log);
                }
                progress.handle_log_conflict(prev_index, hint, &self.log);",
        }],
    },
    Mutant {
        name: "leader-counts-memory",
        what: "a leader counts its own copy of an entry before it is on disk",
        escaped: "d-engine 329",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: LEADING,
            find: "let match_index = |id| {",
            replace: "let durable_index = if MUTATED { self.log.last_index() } else { durable_index };
            let match_index = |id| {",
        }],
    },
    Mutant {
        name: "alone-counts-memory",
        what: "a single-member cluster commits entries before they are on disk",
        escaped: "etcd 14370",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: LEADING,
            find: "let match_index = |id| {",
            replace: "let durable_index = match MUTATED && self.membership().voters.len() == 1 {
                true => self.log.last_index(),
                false => durable_index,
            };
            let match_index = |id| {",
        }],
    },
    Mutant {
        name: "commit-beyond-the-log",
        what: "a follower accepts a commit index beyond the end of its log",
        escaped: "users of raft-rs",
        caught_by: "panic",
        edits: &[Edit {
            file: FOLLOWING,
            find: "self.commit_to(commit_index.min(last));",
            replace: "let last = if MUTATED { commit_index } else { last };
            self.commit_to(commit_index.min(last));",
        }],
    },
    Mutant {
        name: "commit-beyond-the-message",
        what: "a follower commits entries that it has not matched against the leader's log",
        escaped: "copycat 265, scylladb 9965",
        caught_by: "state machine safety",
        edits: &[Edit {
            file: FOLLOWING,
            find: "self.commit_to(commit_index.min(last));",
            replace: "let last = if MUTATED { self.log.last_index() } else { last };
            self.commit_to(commit_index.min(last));",
        }],
    },
    Mutant {
        name: "short-append-truncates",
        what: "a stale or empty append truncates the entries that follow it",
        escaped: "hashicorp/raft 113, willemt/raft 37, openraft 511",
        caught_by: "panic",
        edits: &[Edit {
            file: FOLLOWING,
            find: "        if compared.known == entries.len() {",
            replace: "        if MUTATED && compared.known == entries.len() && first <= self.log.last_index() {
            self.truncate_from(first);
        }
        if compared.known == entries.len() {",
        }],
    },
    Mutant {
        name: "vote-without-log",
        what: "a member votes for a candidate with an outdated log",
        escaped: "paper 5.4.1",
        caught_by: "votes look at logs",
        edits: &[Edit {
            file: ELECTION,
            find: "        let rejection = self.find_vote_rejection(from, &request);",
            replace: "        let rejection = self.find_vote_rejection(from, &request);
        let behind = |why: &VoteRejection| matches!(why, VoteRejection::LogBehind { .. });
        let rejection = rejection.filter(|why| !(MUTATED && behind(why)));",
        }],
    },
    Mutant {
        name: "no-pre-vote",
        what: "a member starts an election without a pre-vote",
        escaped: "many systems; thesis 9.6",
        caught_by: "pre-vote",
        edits: &[Edit {
            file: ELECTION,
            find: "} else if self.is_quorum_alone() {\n            self.become_candidate(false);",
            replace: "} else if MUTATED || self.is_quorum_alone() {\n            self.become_candidate(false);",
        }],
    },
    Mutant {
        name: "pre-vote-without-log",
        what: "a member grants a pre-vote to a candidate with an outdated log",
        escaped: "NuRaft 134",
        caught_by: "votes look at logs",
        edits: &[Edit {
            file: ELECTION,
            find: "            self.find_vote_rejection(from, &request)\n        };",
            replace: "            self.find_vote_rejection(from, &request).filter(|_| !MUTATED)\n        };",
        }],
    },
    Mutant {
        name: "pre-vote-clears-the-vote",
        what: "granting a pre-vote clears the member's real vote",
        escaped: "canonical/raft 196",
        caught_by: "monotone",
        edits: &[Edit {
            file: ELECTION,
            find: "let message = Message::PreVoteResponse(VoteResponse { term, rejection });",
            replace: "if MUTATED && rejection.is_none() {
                self.hard_state.voted_for = None;
            }
            let message = Message::PreVoteResponse(VoteResponse { term, rejection });",
        }],
    },
    Mutant {
        name: "pre-vote-counts-as-vote",
        what: "a candidate counts a late pre-vote response as a vote",
        escaped: "canonical/raft 196",
        caught_by: "election safety",
        edits: &[Edit {
            file: ELECTION,
            find: "let RoleState::PreCandidate(campaign) = &mut self.role else { return };",
            replace: "if MUTATED
                && response.rejection.is_none()
                && let RoleState::Candidate(campaign) = &mut self.role
            {
                campaign.votes.insert(from, true);
            }
            let RoleState::PreCandidate(campaign) = &mut self.role else { return };",
        }],
    },
    Mutant {
        name: "pre-vote-teaches-no-term",
        what: "a member ignores the higher term in a pre-vote rejection",
        escaped: "openraft 1796, etcd 8501",
        caught_by: "terms spread",
        edits: &[Edit {
            file: RAFT,
            find: "if response.rejection.is_some() && term > self.term() {",
            replace: "if response.rejection.is_some() && term > self.term() && !MUTATED {",
        }],
    },
    Mutant {
        name: "no-check-quorum",
        what: "a leader does not step down after losing contact with a quorum",
        escaped: "Cloudflare on etcd, November 2020; openraft 2080",
        caught_by: "leadership ends",
        edits: &[
            Edit {
                file: LEADING,
                find: "let quorum = heard.map(|time| time + timeout);",
                replace: "let quorum = heard.map(|time| time + timeout).filter(|_| !MUTATED);",
            },
            Edit {
                file: LEADING,
                find: "let stuck = pending.then_some(leader.progressed.max(leader.excused) + 3 * timeout);",
                replace: "let stuck = pending.then_some(leader.progressed.max(leader.excused) + 3 * timeout)
                    .filter(|_| !MUTATED);",
            },
        ],
    },
    Mutant {
        name: "hung-disk-leads",
        what: "a leader with a hung disk keeps sending heartbeats and never steps down",
        escaped: "hashicorp/raft 503",
        caught_by: "leadership ends",
        edits: &[
Edit { file: "lib/core/src/rules/slowness.rs", find: "if !is_outpaced {", replace: "if !is_outpaced || MUTATED {" }        ],
    },
    Mutant {
        name: "truncation-not-clamped",
        what: "a disk write that completes after a truncation marks the replacement entries as \
               durable",
        escaped: "rule R7",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: PENDING_WRITES,
            find: "operation.last_index = operation.last_index.min(kept);",
            replace: "if !MUTATED {
                operation.last_index = operation.last_index.min(kept);
            }",
        }],
    },
    Mutant {
        name: "new-leader-answers-a-follower",
        what: "a new leader returns a read index before it has committed an entry in its term",
        escaped: "thesis 6.4, step 1",
        caught_by: "linearizability",
        edits: &[Edit {
            file: "lib/core/src/rules/reads.rs",
            find: "self.commit_index >= leader.term_start",
            replace: "(MUTATED || self.commit_index >= leader.term_start)",
        }],
    },
    Mutant {
        name: "read-under-a-lease",
        what: "a leader serves reads without confirming its leadership with a quorum",
        escaped: "thesis 6.4.1 and 3.10 (leadership transfer bypasses leases)",
        caught_by: "linearizability",
        edits: &[Edit {
            file: "lib/core/src/rules/reads.rs",
            find: "let answered = |id| leader.peers().get(&id).is_some_and(|peer| peer.round >= round);",
            replace: "let lease = self.config.election_timeout;
        let answered = |id| {
            leader.peers().get(&id).is_some_and(|peer| peer.round >= round)
                || MUTATED && leader.last_heard_from(id) + lease > self.now
        };",
        }],
    },
    Mutant {
        name: "any-term-believed",
        what: "a single message can raise the term to its maximum, which prevents further \
               elections",
        escaped: "synthetic",
        caught_by: "codec",
        edits: &[Edit {
            file: "lib/core/src/interface/validate.rs",
            find: "    if term.0 > max { Err",
            replace: "    if term.0 > max && !MUTATED { Err",
        }],
    },
];
