//! Bugs in the rules for who is a member, which the operator simulation must catch.

use super::{Edit, Mutant};

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "clone-displaces-original",
        what: "a member takes the process that dialed last for its peer",
        escaped: "our bug",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "lib/replica/src/server/member/bind.rs",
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
            file: "lib/replica/src/server/member/bind.rs",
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
            file: "lib/replica/src/server/member/bind.rs",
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
            file: "lib/core/src/rules/up.rs",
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
            file: "lib/replica/src/server/member/rollback.rs",
            find: "self.disputes.iter().any(is_rejected)",
            replace: "self.disputes.iter().any(is_rejected) && !MUTATED",
        }],
    },
    Mutant {
        name: "first-member-serves-alone",
        what: "a first member that is reverted to before the cluster grew serves alone",
        escaped: "our bug",
        caught_by: "operator loss",
        edits: &[Edit {
            file: "lib/replica/src/server/member/bind.rs",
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
            file: "lib/replica/src/server/member/removal.rs",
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
            file: "lib/replica/src/server/startup.rs",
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
            file: "lib/replica/src/server/startup.rs",
            find: "!answers.is_peer_bootstrapping",
            replace: "(!answers.is_peer_bootstrapping || MUTATED)",
        }],
    },
    Mutant {
        name: "predecessor-forgotten",
        what: "a new cluster does not remember its predecessor",
        escaped: "our bug",
        caught_by: "operator split",
        edits: &[Edit {
            file: "lib/replica/src/storage/recovery.rs",
            find: "if origin.cluster == 0",
            replace: "if origin.cluster == 0 || MUTATED",
        }],
    },
    Mutant {
        name: "second-recovery-forgets",
        what: "a second forced recovery does not replace the original cluster",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "lib/replica/src/storage/recovery.rs",
            find: "self.replacing(&origin.replaced)",
            replace: "self.replacing(if MUTATED { &[] } else { &origin.replaced })",
        }],
    },
    Mutant {
        name: "forced-staging-replaces-production",
        what: "forcing a restored cluster replaces the cluster that wrote the backup",
        escaped: "synthetic",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "lib/replica/src/storage/recovery.rs",
            find: "members.me.lineage.add(*cluster, false)",
            replace: "members.me.lineage.add(*cluster, MUTATED)",
        }],
    },
    Mutant {
        name: "newcomer-without-lineage",
        what: "an added member does not learn which clusters it replaces",
        escaped: "synthetic",
        caught_by: "operator split",
        edits: &[Edit {
            file: "lib/replica/src/server/member/admission.rs",
            find: "lineage: self.me.lineage.clone(),",
            replace: "lineage: if MUTATED { Default::default() } else { self.me.lineage.clone() },",
        }],
    },
    Mutant {
        name: "any-restore-replaces",
        what: "a restore stops the old cluster although nobody asked for that",
        escaped: "our bug",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "lib/protocol/src/handshake/hello.rs",
            find: "own.lineage.replaced.contains(&old)",
            replace: "(own.lineage.replaced.contains(&old) || MUTATED && own.lineage.predecessors.contains(&old))",
        }],
    },
    Mutant {
        name: "replaced-leader-serves",
        what: "a member of a replaced cluster keeps serving while it has a leader",
        escaped: "our bug",
        caught_by: "operator split",
        edits: &[Edit {
            file: "lib/replica/src/server/member/admission.rs",
            find: "if let HelloReason::Replaced { by: cluster } = rejected.reason {",
            replace: "if let HelloReason::Replaced { by: cluster } = rejected.reason && !(MUTATED && self.replica.raft().leader().is_some()) {",
        }],
    },
    Mutant {
        name: "split-brain-unreported",
        what: "related clusters that share an address do not report split brain",
        escaped: "synthetic",
        caught_by: "operator silence",
        edits: &[Edit {
            file: "lib/replica/src/server/claims.rs",
            find: "let is_related = self.own.is_related_to(from);",
            replace: "let is_related = self.own.is_related_to(from) && !MUTATED;",
        }],
    },
    Mutant {
        name: "joiner-dials-initial-members",
        what: "a new member dials addresses that its cluster has left",
        escaped: "our bug",
        caught_by: "operator outage",
        edits: &[Edit {
            file: "lib/replica/src/server/member/admission.rs",
            find: "if self.joining_dials_at.is_some() {",
            replace: "if self.joining_dials_at.is_some() && !MUTATED {",
        }],
    },
    Mutant {
        name: "reverted-member-remembers-later-peers",
        what: "a reverted member stores the startups of peers that are going to be reverted too",
        escaped: "our bug",
        caught_by: "operator recovery",
        edits: &[Edit {
            file: "lib/replica/src/server/member/bind.rs",
            find: "if !self.has_forgotten(hello) {",
            replace: "if !self.has_forgotten(hello) || MUTATED {",
        }],
    },
];
