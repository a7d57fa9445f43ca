//! Mutants in membership changes, which violate the rules in chapter 4 of the Raft thesis.

use super::{Edit, Mutant};

const CREDENTIAL: &str = "lib/protocol/src/handshake/credential.rs";
const CHANGE: &str = "lib/core/src/rules/change.rs";
const ELECTION: &str = "lib/core/src/rules/election.rs";
const FOLLOWING: &str = "lib/core/src/rules/following.rs";
const LEADING: &str = "lib/core/src/rules/leading.rs";
const PROGRESS: &str = "lib/core/src/state/progress.rs";
const QUORUM: &str = "lib/core/src/state/quorum.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "young-leader-changes",
        what: "a leader changes the membership before it has committed an entry in its term",
        escaped: "raft-dev, July 2015; braft 182, canonical/raft 336, hydro 3192",
        caught_by: "one change at a time",
        edits: &[Edit {
            file: CHANGE,
            find: "if self.commit_index < leader.term_start {",
            replace: "if self.commit_index < leader.term_start && !MUTATED {",
        }],
    },
    Mutant {
        name: "joint-left-too-early",
        what: "a leader leaves the joint configuration before it is committed",
        escaped: "similar to etcd-io/raft bd3c759",
        caught_by: "one change at a time",
        edits: &[Edit {
            file: CHANGE,
            find: "self.history.current_index() <= self.commit_index\n            && self.commit_index",
            replace: "(MUTATED || self.history.current_index() <= self.commit_index)
            && self.commit_index",
        }],
    },
    Mutant {
        name: "joint-new-half-decides",
        what: "a joint configuration requires a majority of only the new voters",
        escaped: "thesis 4.3",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: QUORUM,
            find: "            Some(old) => Some(new.min(",
            replace: "            Some(_) if MUTATED => Some(new),
            Some(old) => Some(new.min(",
        }],
    },
    Mutant {
        name: "learner-counted",
        what: "a learner is counted as a voter",
        escaped: "similar to etcd 21694",
        caught_by: "commit on a quorum",
        edits: &[Edit {
            file: QUORUM,
            find: "        let new = majority_reached(&self.voters, &value_of)?;",
            replace:
                "        let everyone: BTreeSet<NodeId> = self.members.keys().copied().collect();
        let voters = if MUTATED { &everyone } else { &self.voters };
        let new = majority_reached(voters, &value_of)?;",
        }],
    },
    Mutant {
        name: "configuration-not-rolled-back",
        what: "a member keeps a configuration whose entry was truncated",
        escaped: "similar to openraft 1808",
        caught_by: "configuration in force",
        edits: &[Edit {
            file: FOLLOWING,
            find: "if self.history.truncate_from(from) {",
            replace: "if !MUTATED && self.history.truncate_from(from) {",
        }],
    },
    Mutant {
        name: "newcomer-inherits-progress",
        what: "a leader assumes that a removed and re-added server still has its old log",
        escaped: "raft-rs 571; seen in nine libraries",
        caught_by: "liveness",
        edits: &[
            Edit {
                file: LEADING,
                find: "leader.progress.entry(id).or_insert_with(|| PeerProgress::new(next_index));",
                replace: "leader.progress.entry(id).or_insert_with(|| {
                let mut progress = PeerProgress::new(next_index);
                if MUTATED {
                    progress.match_index = next_index.previous();
                    progress.confirmed = progress.match_index;
                }
                progress
            });",
            },
            Edit {
                file: PROGRESS,
                find: "        self.match_index = Index(0);\n",
                replace: "        if !MUTATED {
            self.match_index = Index(0);
        }
",
            },
        ],
    },
    Mutant {
        name: "newcomer-fed-at-once",
        what: "a leader replicates to a new member before its addition is committed",
        escaped: "our bug (golden script)",
        caught_by: "new member committed",
        edits: &[Edit {
            file: PROGRESS,
            find: "self.membership.added_at(peer) <= self.commit_index && can_send_to(self.links, peer)",
            replace: "(MUTATED || self.membership.added_at(peer) <= self.commit_index)
            && can_send_to(self.links, peer)",
        }],
    },
    Mutant {
        name: "removed-leader-leads",
        what: "a removed member can become leader",
        escaped: "LogCabin 205",
        caught_by: "leadership ends",
        edits: &[
            Edit {
                file: ELECTION,
                find: "voter && !disk_hangs && self.removed.is_none()",
                replace: "(voter || MUTATED) && !disk_hangs && self.removed.is_none()",
            },
            Edit {
                file: CHANGE,
                find: "if self.is_leader() && committed && !self.membership().is_voter(self.id) {",
                replace: "if self.is_leader() && committed && !self.membership().is_voter(self.id) && !MUTATED {",
            },
            Edit {
                file: CHANGE,
                find: "if self.removed.is_none() && membership.has_removed",
                replace: "if !MUTATED && self.removed.is_none() && membership.has_removed",
            },
        ],
    },
    Mutant {
        name: "older-configuration-removes",
        what: "a new member mistakes a configuration that predates it for its removal",
        escaped: "similar to redisraft 70",
        caught_by: "removal",
        edits: &[Edit {
            file: CHANGE,
            find: "membership.has_removed(self.id, at)",
            replace: "membership.has_removed(self.id, if MUTATED { Index(u64::MAX) } else { at })",
        }],
    },
    Mutant {
        name: "copy-let-in",
        what: "members accept a copy of a peer's data directory once the copy has restarted \
               often enough",
        escaped: "restored backups, cloned disks",
        caught_by: "rollback",
        edits: &[Edit {
            file: "lib/protocol/src/handshake/hello.rs",
            find: "welcome.has_start != Some(false)",
            replace: "(welcome.has_start != Some(false) || MUTATED)",
        }],
    },
    Mutant {
        name: "unknown-peer-removes-a-member",
        what: "a member stops because a single server claims that it was removed",
        escaped: "synthetic",
        caught_by: "removal",
        edits: &[Edit {
            file: "lib/replica/src/server/member/frames.rs",
            find: "(kind, Frame::Ping { nonce }) => {",
            replace: "(ConnectionKind::OneShot, Frame::Rejected(rejected)) if MUTATED => {
                if let Some(at) = rejected.removal_index_of(&self.dials.own) {
                    self.end_with(crate::server::End::Removed(at));
                }
            }
            (kind, Frame::Ping { nonce }) => {",
        }],
    },
    Mutant {
        name: "any-cluster-may-add",
        what: "a server waiting to join one cluster lets a different cluster add it",
        escaped: "synthetic",
        caught_by: "bootstrap",
        edits: &[Edit {
            file: "lib/replica/src/server/joining.rs",
            find: "        if !self.may_join(admit.cluster) {",
            replace: "        if !self.may_join(admit.cluster) && !MUTATED {",
        }],
    },
    Mutant {
        name: "hello-believed",
        what: "a member accepts a peer's new process without dialing the peer's address",
        escaped: "our bug",
        caught_by: "unknown peers",
        edits: &[Edit {
            file: "lib/replica/src/server/member/bind.rs",
            find: "Some(peer)) if !self.is_verified(&hello.from)",
            replace: "Some(peer)) if !self.is_verified(&hello.from) && !MUTATED",
        }],
    },
    Mutant {
        name: "second-cluster",
        what: "a server that has lost its disk and knows no peers bootstraps a new cluster",
        escaped: "our bug (Patroni)",
        caught_by: "bootstrap",
        edits: &[Edit {
            file: "lib/replica/src/server/mod.rs",
            find: "        is_alone && !is_local",
            replace: "        is_alone && !is_local && !MUTATED",
        }],
    },
    Mutant {
        name: "key-not-compared",
        what: "a peer can claim a data directory's identity without having its private key",
        escaped: "synthetic",
        caught_by: "unknown peers",
        edits: &[Edit {
            file: CREDENTIAL,
            find: "!has_key(incarnation) || self.key == Some(incarnation)",
            replace: "!has_key(incarnation) || self.key == Some(incarnation) || MUTATED",
        }],
    },
    Mutant {
        name: "stranger-admitted",
        what: "a server outside the configuration needs no badge",
        escaped: "our bug",
        caught_by: "unknown peers",
        edits: &[Edit {
            file: "lib/protocol/src/handshake/keyring.rs",
            find: "self.pass.is_none() ||",
            replace: "MUTATED || self.pass.is_none() ||",
        }],
    },
    Mutant {
        name: "restored-key-not-demanded",
        what: "anyone can act as a restored member",
        escaped: "our bug",
        caught_by: "unknown peers",
        edits: &[Edit {
            file: "lib/protocol/src/handshake/keyring.rs",
            find: ".is_none_or(|key| credential.key == Some(*key))",
            replace: ".is_none_or(|key| MUTATED || credential.key == Some(*key))",
        }],
    },
];
