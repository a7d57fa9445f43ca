//! Bugs in the rules for who is a member, which the operator simulation must catch.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "clone-displaces-original",
        what: "a member takes the process that dialed last for its peer",
        escaped: "our bug",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/bind.rs",
            find: "let question = self.question_about(peer, &hello.from);",
            replace: "if MUTATED {
                    self.adopt_process(now, peer, &hello.from);
                    return self.handle_hello(now, id, credential, hello);
                }
                let question = self.question_about(peer, &hello.from);",
        }],
    },
    Mutant {
        name: "reverted-member-votes",
        what: "a member does not store its peers' startups, and accepts a reverted peer",
        escaped: "synthetic",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/bind.rs",
            find: "peers.truncate(PEERS_MAX);",
            replace: "peers.truncate(if MUTATED { 0 } else { PEERS_MAX });",
        }],
    },
    Mutant {
        name: "old-address-believed",
        what: "a copy is accepted at the address that its member has left",
        escaped: "synthetic",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/bind.rs",
            find: "server.recorded_at < committed_at",
            replace: "server.recorded_at < committed_at && !MUTATED",
        }],
    },
    Mutant {
        name: "responding-counts-as-up",
        what: "a removal counts on a member that responds but cannot append",
        escaped: "our bug",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "raftwright-core/src/rules/up.rs",
            find: "self.keeps_pace(id) && self.has_room(id)",
            replace: "self.keeps_pace(id) && self.has_room(id) || MUTATED && self.hears_from(id)",
        }],
    },
    Mutant {
        name: "rolled-back-members-elect",
        what: "members that were rolled back together elect a leader",
        escaped: "our bug",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "waits || self.is_rolled_back()",
            replace: "waits || self.is_rolled_back() && !MUTATED",
        }],
    },
    Mutant {
        name: "first-member-serves-alone",
        what: "a first member that is reverted to before the cluster grew serves alone",
        escaped: "our bug",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/bind.rs",
            find: "if self.is_outgrown(peer, hello)",
            replace: "if self.is_outgrown(peer, hello) && !MUTATED",
        }],
    },
    Mutant {
        name: "removal-report-ignored",
        what: "old copies of removed members ignore the report of their removal",
        escaped: "our bug",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/removal.rs",
            find: "rejected.removal_index_of(&self.dials.own)",
            replace: "rejected.removal_index_of(&self.dials.own).filter(|_| !MUTATED)",
        }],
    },
    Mutant {
        name: "wiped-first-member-bootstraps",
        what: "a wiped first member creates a cluster while its peers are dialing it",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/startup.rs",
            find: "if settings.is_alone_and_reachable()",
            replace: "if settings.is_alone_and_reachable() && !MUTATED",
        }],
    },
    Mutant {
        name: "late-initial-member-waits",
        what: "an initial member that says `existing` blocks the bootstrap",
        escaped: "our bug",
        caught_by: "operator recovery",
        edits: &[Edit {
            file: "raftwright-server/src/server/startup.rs",
            find: "!answers.is_peer_bootstrapping",
            replace: "(!answers.is_peer_bootstrapping || MUTATED)",
        }],
    },
    Mutant {
        name: "restored-member-does-not-listen",
        what: "a restored single member serves without listening for its predecessor",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/startup.rs",
            find: "me.initial_members.len() > 1",
            replace: "me.initial_members.len() > 1 || MUTATED",
        }],
    },
    Mutant {
        name: "superseded-member-returns",
        what: "a member does not record that it is superseded",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/mod.rs",
            find: "me.lineage.superseded_by = Some(cluster);",
            replace: "me.lineage.superseded_by = (!MUTATED).then_some(cluster);",
        }],
    },
    Mutant {
        name: "predecessor-forgotten",
        what: "a new cluster does not remember its predecessor",
        escaped: "our bug",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/storage/recovery.rs",
            find: "if origin.cluster == 0",
            replace: "if origin.cluster == 0 || MUTATED",
        }],
    },
    Mutant {
        name: "second-recovery-forgets",
        what: "a second forced recovery forgets the original cluster",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/storage/recovery.rs",
            find: "predecessors.truncate(Lineage::PREDECESSORS_MAX);",
            replace: "predecessors.truncate(if MUTATED { 1 } else { Lineage::PREDECESSORS_MAX });",
        }],
    },
    Mutant {
        name: "newcomer-without-lineage",
        what: "an added member does not learn its cluster's predecessors",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/admission.rs",
            find: "lineage: self.me.lineage.clone(),",
            replace: "lineage: if MUTATED { Default::default() } else { self.me.lineage.clone() },",
        }],
    },
    Mutant {
        name: "siblings-unrelated",
        what: "two clusters with a common predecessor ignore each other",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/succession.rs",
            find: "|| is_sibling",
            replace: "|| is_sibling && !MUTATED",
        }],
    },
    Mutant {
        name: "unrelated-cluster-stops",
        what: "a member yields to an unrelated cluster",
        escaped: "our bug",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "if !is_predecessor(lineage, from)",
            replace: "if !is_predecessor(lineage, from) && !MUTATED",
        }],
    },
    Mutant {
        name: "restore-stops-a-quorum",
        what: "a new cluster supersedes one that has been serving all along",
        escaped: "synthetic",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/succession.rs",
            find: "if !has_served_all_along",
            replace: "if !has_served_all_along || MUTATED",
        }],
    },
    Mutant {
        name: "pause-counts-as-service",
        what: "members whose clocks stood still supersede their successor",
        escaped: "synthetic",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/succession.rs",
            find: "saturating_add(gap_ms)",
            replace: "saturating_add(if MUTATED { u64::MAX } else { gap_ms })",
        }],
    },
    Mutant {
        name: "restart-interrupts-service",
        what: "a rolling restart counts as an interruption of service",
        escaped: "synthetic",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "own.from_ms.min(theirs.from_ms)",
            replace: "if MUTATED { self.standing.date_ms } else { own.from_ms.min(theirs.from_ms) }",
        }],
    },
    Mutant {
        name: "stale-name-supersedes",
        what: "a meeting through a stale DNS record supersedes a member",
        escaped: "synthetic",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "raftwright-server/src/server/succession.rs",
            find: "if !is_in_place",
            replace: "if !is_in_place && !MUTATED",
        }],
    },
    Mutant {
        name: "election-before-answers",
        what: "old members elect a leader before their peers' addresses have answered",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "!unanswered.is_empty()",
            replace: "!unanswered.is_empty() && !MUTATED",
        }],
    },
    Mutant {
        name: "old-members-do-not-wait",
        what: "old members elect a leader while their successor is listening",
        escaped: "synthetic",
        caught_by: "operator recovery",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "        if is_final {",
            replace: "        if MUTATED && !is_final && !self.me.lineage.awaits_service() {
            return;
        }
        if is_final {",
        }],
    },
    Mutant {
        name: "restored-peers-do-not-wait",
        what: "a restored member that waits for its predecessor lets its peers elect a leader",
        escaped: "our bug (simulator)",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "waits.then_some(",
            replace: "(waits && !MUTATED).then_some(",
        }],
    },
    Mutant {
        name: "serving-predecessor-overlooked",
        what: "restored members ignore the serving predecessor at a peer's address",
        escaped: "our bug (simulator)",
        caught_by: "operator split",
        edits: &[Edit {
            file: "raftwright-server/src/server/member/standing.rs",
            find: "if let Some(old) = other.cluster",
            replace: "if let Some(old) = other.cluster && !MUTATED",
        }],
    },
];
