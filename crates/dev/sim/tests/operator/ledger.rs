//! The state machine of the simulation, and the safety checkers, which see only acknowledged writes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};

use bytes::Bytes;
use raftwright_core::{Index, Time};
use raftwright_replica::{Entry, Raw, Snapshot, StateMachine};

use super::{Checked, LOSS, SPLIT, fail};

/// A bitmap of write numbers. Each write responds with the whole bitmap, which reveals any loss.
#[derive(Clone, Default)]
pub(super) struct Writes(Vec<u8>);

/// What a machine is for. Each purpose has its own clients, who expect to find only their own writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Purpose {
    Production,
    /// A cluster with production's data that was created for a test or by mistake.
    Staging,
    /// A cluster that has nothing in common with production except for a reused address.
    Unrelated,
}

/// A write, as its client sees it.
pub(super) struct Acknowledgment {
    pub(super) cluster: u128,
    pub(super) index: Index,
    pub(super) number: u64,
    pub(super) sent: Time,
    pub(super) received: Time,
    pub(super) state: Bytes,
}

/// What the clients of one purpose have been promised.
#[derive(Default)]
pub(super) struct Ledger {
    /// The time at which each write was acknowledged.
    pub(super) promised: BTreeMap<u64, Time>,
    pub(super) latest: Option<Acknowledgment>,
    /// A cluster that the operator has created on purpose, and the writes that its source is known to
    /// have. All other writes are given up when that cluster first serves.
    pub(super) successor: Option<(u128, BTreeSet<u64>)>,
    /// A cluster whose writes do not count, because it has had no chance to learn that it must stop.
    pub(super) excused: Option<u128>,
}

impl StateMachine for Writes {
    const NAME: &str = "writes";
    type Codec = Raw;
    type Command = u64;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<Bytes> {
        let (byte, mask) = position(entry.command);
        self.0.resize(self.0.len().max(byte + 1), 0);
        self.0[byte] |= mask;
        Ok(Bytes::from(self.0.clone()))
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::from(self.0.clone())))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0.clear();
        from.read_to_end(&mut self.0).map(drop)
    }
}

impl Ledger {
    pub(super) fn check(&mut self, write: Acknowledgment) -> Checked {
        let cluster = write.cluster;
        if self.excused == Some(cluster) {
            return Ok(());
        }
        if let Some((_, kept)) = self.successor.take_if(|(new, _)| *new == cluster) {
            self.promised.retain(|number, _| kept.contains(number));
        } else if let Some(other) = self.latest.as_ref().filter(|it| it.cluster != cluster) {
            return fail(SPLIT, format!("{cluster:x} serves after {:x}", other.cluster));
        }
        for (number, at) in &self.promised {
            let (byte, mask) = position(*number);
            if *at < write.sent && write.state.get(byte).is_none_or(|bits| bits & mask == 0) {
                return fail(
                    LOSS,
                    format!("{cluster:x} lacks a write acknowledged at {} ms", at.0),
                );
            }
        }
        self.promised.insert(write.number, write.received);
        self.latest = Some(write);
        Ok(())
    }
}

const fn position(number: u64) -> (usize, u8) {
    ((number / 8) as usize, 1 << (number % 8))
}
