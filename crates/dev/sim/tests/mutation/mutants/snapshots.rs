//! Mutants in writing, sending and installing snapshots, and in log compaction.

use super::{Edit, Mutant};

const CORE: &str = "lib/core/src/rules/snapshots.rs";
const INCOMING: &str = "lib/replica/src/server/member/snapshot_transfers.rs";
const FROZEN: &str = "lib/replica/src/replica/snapshot/frozen_state.rs";
const RECEIVER: &str = "lib/log/src/snapshot/receiver.rs";
const REPLICA: &str = "lib/replica/src/replica/snapshot/lifecycle.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "snapshot-above-the-disk",
        what: "a snapshot contains entries that are applied but not yet durable in the log",
        escaped: "similar to etcd 13766",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: REPLICA,
            find: "self.awaits_durable_log = is_due && cx.raft.durable_index() < applied;",
            replace: "self.awaits_durable_log = is_due && !MUTATED && cx.raft.durable_index() < applied;",
        }],
    },
    Mutant {
        name: "compacted-before-the-snapshot",
        what: "the log is compacted before the snapshot is complete",
        escaped: "rule R9",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: REPLICA,
            find: "        self.ready.frozen = Some(Box::new(frozen));",
            replace: "        self.ready.frozen = Some(Box::new(frozen));
        if MUTATED {
            self.snapshots.newest = at;
            self.compact_log();
        }",
        }],
    },
    Mutant {
        name: "reset-before-the-snapshot",
        what: "a log is reset to a snapshot whose directory entry is not durable",
        escaped: "similar to etcd 6368",
        caught_by: "snapshot in place of log",
        edits: &[Edit {
            file: RECEIVER,
            find: "        self.store.rename(name, &file_name(self.info.id))?;
        self.store.sync_names()?;",
            replace: "        self.store.rename(name, &file_name(self.info.id))?;
        if !MUTATED {
            self.store.sync_names()?;
        }",
        }],
    },
    Mutant {
        name: "installed-before-durable",
        what: "a follower acknowledges a snapshot before its new log is durable",
        escaped: "rule R9; similar to NATS 2.12.1",
        caught_by: "durable before sent",
        edits: &[Edit {
            file: REPLICA,
            find: "        if kept {
            self.report_installed(at);",
            replace: "        if kept || MUTATED {
            self.report_installed(at);",
        }],
    },
    Mutant {
        name: "sessions-left-out",
        what: "snapshots omit the client sessions",
        escaped: "thesis 6.3",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: FROZEN,
            find: "            sessions: Some(self.sessions.encode_sessions()),",
            replace: "            sessions: (!MUTATED).then(|| self.sessions.encode_sessions()),",
        }],
    },
    Mutant {
        name: "membership-left-out",
        what: "a snapshot contains the last completed configuration instead of the current one",
        escaped: "similar to scylladb 9551",
        caught_by: "snapshots agree",
        edits: &[Edit {
            file: FROZEN,
            find: "            membership: encode_membership(&self.position.membership),",
            replace: "            membership: encode_membership(if MUTATED {
                &self.final_membership.1
            } else {
                &self.position.membership
            }),",
        }],
    },
    Mutant {
        name: "install-keeps-the-old-members",
        what: "a member that receives a snapshot keeps its old configuration",
        escaped: "openraft 1808; scylladb 9551",
        caught_by: "configuration in force",
        edits: &[Edit {
            file: CORE,
            find: "        if self.history.install_snapshot(",
            replace: "        if !MUTATED && self.history.install_snapshot(",
        }],
    },
    Mutant {
        name: "install-goes-back",
        what: "a member installs a snapshot that is older than its commit index",
        escaped: "paper, figure 13",
        caught_by: "monotone",
        edits: &[
            Edit {
                file: CORE,
                find: "        if at.index <= self.commit_index {",
                replace: "        if !MUTATED && at.index <= self.commit_index {",
            },
            Edit {
                file: INCOMING,
                find: "    } else if info.id.index <= raft.commit_index()",
                replace: "    } else if !MUTATED && info.id.index <= raft.commit_index()",
            },
        ],
    },
    Mutant {
        name: "applied-at-the-start-unnoticed",
        what: "entries applied right after startup are compacted before the core records them as \
               applied",
        escaped: "our bug (simulator)",
        caught_by: "panic",
        edits: &[Edit {
            file: "lib/core/src/raft.rs",
            find: "                self.advance_apply();
                self.applied_index",
            replace: "                if !MUTATED {
                    self.advance_apply();
                }
                self.applied_index",
        }],
    },
    Mutant {
        name: "wants-of-another-snapshot",
        what: "a follower requests the parts of a previous leader's snapshot from the new leader",
        escaped: "our bug (simulator)",
        caught_by: "conversation",
        edits: &[Edit {
            file: INCOMING,
            find: "incoming.filter(|incoming| incoming.transfer == transfer)",
            replace: "incoming.filter(|incoming| MUTATED || incoming.transfer == transfer)",
        }],
    },
    Mutant {
        name: "late-piece-is-nonsense",
        what: "a member closes the connection if a snapshot chunk arrives after the transfer has \
               finished",
        escaped: "our bug (simulator)",
        caught_by: "conversation",
        edits: &[Edit {
            file: INCOMING,
            find:
                "            // The chunk belongs to a transfer that has already finished or been replaced.
            return Ok(());",
            replace:
                "            // The chunk belongs to a transfer that has already finished or been replaced.
            return if MUTATED { Err(\"not wanted\".into()) } else { Ok(()) };",
        }],
    },
];
