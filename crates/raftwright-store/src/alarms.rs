//! Alarms that clients of etcd's API have set.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use crate::snapshot_codec::SnapshotReader;

/// Maximum number of alarms. Further ones are ignored; the store refuses puts already.
pub(crate) const ALARMS_MAX: usize = 128;

/// Members for which a client has set one kind of alarm: `NOSPACE`, or `CORRUPT`, which is a fence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms(pub(crate) BTreeSet<u64>);

impl Alarms {
    pub(crate) fn set(&mut self, member: u64, is_on: bool) {
        if !is_on {
            self.0.remove(&member);
        } else if self.0.len() < ALARMS_MAX {
            self.0.insert(member);
        }
    }

    /// Writes `number of alarms u64 | members u64`.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.0.len() as u64).to_le_bytes())?;
        self.0.iter().try_for_each(|member| to.write_all(&member.to_le_bytes()))
    }

    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        (0..from.u64()?).map(|_| from.u64()).collect::<io::Result<_>>().map(Self)
    }
}
