//! The commands and queries with which `raft revert` undoes changes.

use bytes::Bytes;
use raftwright_protocol::Consistency::{Linearizable, Local};
use raftwright_protocol::client_core::Op;
use raftwright_store::{
    ChangesQuery, Command, Keys, PastQuery, Position, Query, Revert, Selection, Txn, TxnOp,
};

use super::workload::{TXN_KEYS, random_keys, read};
use crate::cluster::Cluster;
use crate::world::random::{pick, random_stream, shuffle};

impl Cluster {
    /// Occasionally returns a step of a revert. It uses a separate random stream, so that runs
    /// without reverts are unaffected.
    pub(super) fn random_revert(&mut self, index: usize) -> Option<Op> {
        let number = self.world.time().0 * 64 + index as u64;
        let random = &mut random_stream(self.world.plan.seed, "revert", number);
        let settings = &self.world.settings;
        if !settings.has_reverts || index >= settings.clients || random.below(4) > 0 {
            return None;
        }
        self.messages += 1;
        let unique = self.messages;
        // This is sometimes a future revision, and often a compacted one.
        let newest = self.world.checkers.map_revision();
        let recent = (newest + 1).saturating_sub(random.below(12));

        let command = match random.below(6) {
            0 => {
                let query = PastQuery::Changes(ChangesQuery {
                    selection: Selection::of(random_keys(random)),
                    after: recent,
                    before: Position::after(newest),
                    finds_replaced: false,
                    scans: random.below(2) == 0,
                });
                let query = Query::Past { query, with_compacted: random.below(2) == 0 };
                return Some(read(&query, pick(random, [Linearizable, Local])));
            }
            // Some reverts share their ID.
            1 => Command::NoteRevert(Revert {
                id: unique % 16,
                selection: random.below(2),
                to_revision: 1,
                through: 2,
                planned_at: unique,
                is_finished: unique.is_multiple_of(3),
            }),
            _ => {
                let mut keys = TXN_KEYS.map(Bytes::from_static);
                shuffle(random, &mut keys);
                let mut success = Vec::new();
                for key in keys.into_iter().take(1 + random.below(4) as usize) {
                    // The first value makes the command unique.
                    success.push(if success.is_empty() || random.below(3) == 0 {
                        TxnOp::Put(key, unique.to_string().into())
                    } else {
                        TxnOp::Delete(Keys::One(key))
                    });
                }
                Command::PutBack { unchanged_since: recent, txn: Txn { success, ..Txn::default() } }
            }
        };
        Some(Op::Write(command.encode()))
    }
}
