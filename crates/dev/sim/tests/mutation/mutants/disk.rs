//! Mutants in the log and the data directory: writes, fsyncs and recovery.

use super::{Edit, Mutant};

const REPLAY: &str = "lib/log/src/recover/replay.rs";
const START: &str = "lib/log/src/recover/start.rs";
const WRITER: &str = "lib/log/src/write/mod.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "term-and-vote-apart",
        what: "term and vote are stored in two separate writes",
        escaped: "hashicorp/raft 661",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: WRITER,
            find: "        let (segment_bytes, room)",
            replace: "        let state = self.state.hard_state;
        let newer = writes.iter().filter_map(|write| write.hard_state).next_back();
        if let Some(newer) = newer.filter(|newer| newer.term > state.term && MUTATED) {
            let vote = HardState { term: state.term, ..newer };
            let first = self.state.last().index.next();
            self.write(&[Write { hard_state: Some(vote), first, ..Write::default() }])?;
        }
        let (segment_bytes, room)",
        }],
    },
    Mutant {
        name: "no-sync",
        what: "a write is acknowledged without an fsync",
        escaped: "NATS JetStream (Jepsen, December 2025), d-engine 329",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: WRITER,
            find: "        file.write_pages(&[&pages], begin)?;",
            replace: "        file.write_pages(&[&pages], begin)?;
        if MUTATED {
            return Ok(());
        }",
        }],
    },
    Mutant {
        name: "failed-sync-believed",
        what: "a failed fsync is retried, and a successful retry is trusted",
        escaped: "ATC'20; PostgreSQL, cockroach 37102, redis 8111",
        caught_by: "recovery",
        edits: &[Edit {
            file: WRITER,
            find: "        file.sync_data()?;
        self.counters.writes += 1;",
            replace: "        if let Err(error) = file.sync_data() {
            if !MUTATED {
                return Err(error);
            }
            file.sync_data()?;
        }
        self.counters.writes += 1;",
        }],
    },
    Mutant {
        name: "node-without-directory-sync",
        what: "the directory is not synced after the `NODE` file is renamed",
        escaped: "etcd 6368",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: "lib/log/src/dir/mod.rs",
            find: "disk.rename(NODE_TEMPORARY_NAME, NODE_NAME)?;\n",
            replace: "disk.rename(NODE_TEMPORARY_NAME, NODE_NAME)?;
    if MUTATED {
        return Ok(());
    }
",
        }],
    },
    Mutant {
        name: "segment-without-directory-sync",
        what: "the directory is not synced after a new WAL segment is renamed",
        escaped: "etcd 6368",
        caught_by: "recovery",
        edits: &[Edit {
            file: "lib/log/src/write/spares.rs",
            find: "self.disk.rename(&temporary, &segment_name(number))?;\n",
            replace: "self.disk.rename(&temporary, &segment_name(number))?;
        if MUTATED {
            return Ok(file);
        }
",
        }],
    },
    Mutant {
        name: "torn-append-refused",
        what: "a server rejects a log that ends in a torn write",
        escaped: "etcd 6378, 14098",
        caught_by: "recovery",
        edits: &[Edit {
            file: REPLAY,
            find: "let (file, what) = (scan.path.clone(), flaw.what);",
            replace: "let (file, what) = (scan.path.clone(), flaw.what);
        if MUTATED {
            return Err(scan.corrupt(offset, flaw.what, Some(first), None));
        }",
        }],
    },
    Mutant {
        name: "body-unchecked",
        what: "startup does not verify the checksums of block bodies",
        escaped: "FAST'17, \"Redundancy Does Not Imply Fault Tolerance\"",
        caught_by: "recovery",
        edits: &[Edit {
            file: "lib/log/src/format/block.rs",
            find: "let is_intact = ",
            replace: "let is_intact = MUTATED || ",
        }],
    },
    Mutant {
        name: "vote-forgotten-at-open",
        what: "startup restores the term but not the vote",
        escaped: "similar to canonical/raft 386",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: REPLAY,
            find: "            hard_state: state.hard_state,",
            replace: "            hard_state: HardState {
                voted_for: state.hard_state.voted_for.filter(|_| !MUTATED),
                ..state.hard_state
            },",
        }],
    },
    Mutant {
        name: "peers-forgotten-at-open",
        what: "after a restart, a member forgets what it needs to detect copies of its peers' data \
               directories",
        escaped: "restored backups, cloned disks",
        caught_by: "kept on disk",
        edits: &[Edit {
            file: START,
            find: "            peers: state.peers.clone(),",
            replace: "            peers: if MUTATED { Vec::new() } else { state.peers.clone() },",
        }],
    },
    Mutant {
        name: "tail-not-rewritten",
        what: "startup trusts entries that may exist only in the page cache",
        escaped: "rule R12; ATC'20",
        caught_by: "recovery",
        edits: &[Edit {
            file: START,
            find: "        match proven.and_then(|at| Some((at, tail.blocks.get(at)?))) {",
            replace: "        if let Some(block) = tail.blocks.last().filter(|_| MUTATED) {
            return SegmentHandover {
                previous_segment_seq: header.segment_seq,
                end_seq: block.seq,
                end_chain: block.crc,
                last: block.last,
                commit_hint: block.commit_hint,
                rewrite: Vec::new(),
                supersedes: false,
            };
        }
        match proven.and_then(|at| Some((at, tail.blocks.get(at)?))) {",
        }],
    },
    Mutant {
        name: "rewritten-tail-not-synced",
        what: "startup marks the rewritten log tail as durable before syncing it",
        escaped: "rule R12",
        caught_by: "recovery",
        edits: &[Edit {
            file: START,
            find: "if !moved.is_empty() {",
            replace: "if !moved.is_empty() && !MUTATED {",
        }],
    },
    Mutant {
        name: "superseded-segment-reused-at-once",
        what: "startup overwrites a WAL segment before its replacement is durable",
        escaped: "rule R12",
        caught_by: "recovery",
        edits: &[Edit {
            file: START,
            find: "        let handover = self.plan_handover();
        let (at_once, later) = self.found.spares(self.newest_durable());",
            replace: "        let mut handover = self.plan_handover();
        let (mut at_once, later) = self.found.spares(self.newest_durable());
        if MUTATED && std::mem::take(&mut handover.supersedes) {
            at_once.splice(0..0, self.found.newest_segment_as_spare());
        }",
        }],
    },
    Mutant {
        name: "header-copies-in-one-sync",
        what: "the two copies of a segment header are written without an fsync between them",
        escaped: "the disk format",
        caught_by: "recovery",
        edits: &[Edit {
            file: WRITER,
            find: "        segment.file.sync_data()?;
        counters.writes += 1;",
            replace: "        if !MUTATED || offset > 0 {
            segment.file.sync_data()?;
        }
        counters.writes += 1;",
        }],
    },
];
