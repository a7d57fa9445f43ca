//! A work queue in the key-value store, which is the hardest workload for an LSM tree.
//!
//! Producers append jobs under new keys, and consumers read the first job and delete the oldest
//! ones. The front of the queue therefore fills up with tombstones, and a single deletion can be
//! larger than several memtables. Values range from empty to larger than any memtable.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_protocol::Consistency::Linearizable;
use raftwright_protocol::client_core::Op;
use raftwright_store::{self as store, Command, Keys, Query, Range, Txn};

use crate::client::workload::{random_key, read};
use crate::cluster::Cluster;
use crate::world::random::pick;

/// The prefix of all jobs. It lies within the keys of the other transactions, so their reads, range
/// deletions and watches cover the queue too.
const QUEUE: &str = "yard/queue/";

/// Number of jobs in a large batch. Their records fill several of the simulator's small memtables,
/// and so do their tombstones.
pub(crate) const LARGE_BATCH: u64 = 16;

/// Size of a huge value, which exceeds the largest memtable of the simulator.
pub(crate) const HUGE_VALUE_BYTES: usize = 4000;

impl Cluster {
    /// Returns an operation that appends jobs, removes the oldest jobs, or reads the first job.
    pub(super) fn queue_operation(&mut self) -> Op {
        self.messages += 1;
        let (number, random) = (self.messages, &mut self.world.random);
        let first = Range { limit: 1, ..Range::of(Keys::prefix(QUEUE)) };
        let success = match random.below(4) {
            0 => return read(&Query::Range(first), Linearizable),
            1 => {
                // The end of the range contains `number`, so that no two commands are equal.
                let oldest_kept = number.saturating_sub(pick(random, [0, 5, 20]));
                let end = format!("{QUEUE}{oldest_kept:06}-{number}");
                let jobs = Keys::Between(QUEUE.into(), end.into());
                vec![store::TxnOp::Get(first), store::TxnOp::Delete(jobs)]
            }
            _ => {
                let may_lease = self.leases > 0 && !self.world.faults_ended;
                let lease = (may_lease && random.below(2) == 0).then_some(self.leases);
                append_jobs(random, number, lease)
            }
        };
        Op::Write(Command::from(Txn { success, ..Txn::default() }).encode())
    }
}

/// Returns puts of new jobs with tiny values, and one put that overwrites a key outside the queue
/// with a value of any size.
fn append_jobs(random: &mut Random, number: u64, lease: Option<u64>) -> Vec<store::TxnOp> {
    let mut puts = Vec::new();
    for position in 0..pick(random, [1, 1, 3, LARGE_BATCH]) {
        let key = Bytes::from(format!("{QUEUE}{number:06}/{position:02}"));
        let value = Bytes::from_static(pick(random, ["", "j"]).as_bytes());
        puts.push(match lease {
            Some(_) => store::TxnOp::Update { key, value: Some(value), lease },
            None => store::TxnOp::Put(key, value),
        });
    }
    let size = pick(random, [0, 0, 1, 1, 200, HUGE_VALUE_BYTES]);
    // Random bytes, because compression must not make the value small.
    let value = (0..size).map(|_| random.below(256) as u8).collect();
    puts.push(store::TxnOp::Put(random_key(random), value));
    puts
}
