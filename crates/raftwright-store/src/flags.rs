//! Replicated state that only etcd's API uses: alarms, and a compaction that removed nothing.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use crate::snapshot::SnapshotReader;

/// Maximum number of alarms. Further ones are ignored; the store refuses puts already.
const ALARMS_MAX: usize = 128;

/// Alarms and the first compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Flags {
    /// Members for which a client has set the alarm `NOSPACE`.
    pub(crate) alarms: BTreeSet<u64>,
    /// Highest revision of a compaction that removed nothing, because the first change has revision 2.
    pub(crate) compacted: u64,
}

impl Flags {
    pub(crate) fn set_alarm(&mut self, member: u64, is_on: bool) {
        if !is_on {
            self.alarms.remove(&member);
        } else if self.alarms.len() < ALARMS_MAX {
            self.alarms.insert(member);
        }
    }

    /// Writes `compacted u64 | number of alarms u64 | members u64`.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let head = [self.compacted, self.alarms.len() as u64];
        head.iter().chain(&self.alarms).try_for_each(|number| to.write_all(&number.to_le_bytes()))
    }

    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let compacted = from.u64()?;
        let alarms = (0..from.u64()?).map(|_| from.u64()).collect::<io::Result<_>>()?;
        Ok(Self { alarms, compacted })
    }
}
