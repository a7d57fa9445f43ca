//! The `NOSPACE` and `CORRUPT` alarms that clients set through etcd's API.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use crate::snapshot_codec::SnapshotReader;

/// Maximum number of alarms of one kind. Further alarms are ignored, which is harmless because the
/// existing alarms already block puts.
pub(crate) const ALARMS_MAX: usize = 128;

/// The member IDs for which one kind of alarm is set: either `NOSPACE` or `CORRUPT`. A `CORRUPT`
/// alarm makes the store read-only, and is also called a fence.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Alarms(pub(crate) BTreeSet<u64>);

impl Alarms {
    /// Sets or clears the alarm for a member.
    pub(crate) fn set(&mut self, member: u64, is_on: bool) {
        if !is_on {
            self.0.remove(&member);
        } else if self.0.len() < ALARMS_MAX {
            self.0.insert(member);
        }
    }

    /// Writes the alarms to a snapshot as `number of alarms u64 | member IDs, u64 each`.
    pub(crate) fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        to.write_all(&(self.0.len() as u64).to_le_bytes())?;
        for member in &self.0 {
            to.write_all(&member.to_le_bytes())?;
        }
        Ok(())
    }

    /// Reads the alarms from a snapshot.
    pub(crate) fn read(from: &mut SnapshotReader<impl Read>) -> io::Result<Self> {
        let count = from.u64()?;
        let mut members = BTreeSet::new();
        for _ in 0..count {
            members.insert(from.u64()?);
        }
        Ok(Self(members))
    }
}
