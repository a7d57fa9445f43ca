//! The plan of a run, which determines everything that happens in it.

use std::collections::BTreeSet;
use std::fmt;

use crate::schedule::Schedule;

/// Description of a run. Equal plans produce equal runs, event for event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Seed of all random numbers.
    pub seed: u64,
    /// `true` simulates a standby and its source instead of a cluster.
    pub standby: bool,
    /// `true` lets the cluster write a continuous backup.
    pub backup: bool,
    /// Fault schedule; drawn from the seed if `None`.
    pub schedule: Option<Schedule>,
    /// Number of servers that create the cluster; drawn from the seed if `None`.
    pub members: Option<usize>,
    /// Worst disk damage; drawn from the seed if `None`.
    pub storage: Option<Storage>,
    /// Kind of network; drawn from the seed if `None`.
    pub network: Option<Reach>,
    /// Time with faults, in virtual milliseconds; drawn from the seed if `None`.
    pub length: Option<u64>,
    /// `true` if the faults end soon after [`EVENTS_MIN`] events.
    pub short: bool,
    /// Numbers of the faults that are left out.
    pub without: BTreeSet<u32>,
}

/// Minimum number of events in the fault phase of a short run, which ends soon after them.
pub const EVENTS_MIN: u64 = 1500;

named_enum! {
    /// Worst disk damage in a run.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Storage {
        /// Damage that a cluster must survive: a quorum keeps an intact copy of everything.
        #[default]
        Tolerated = "tolerated",
        /// More damage than that: the cluster may stop, but must say why, and never serve wrong
        /// data.
        Exceeded = "exceeded",
    }
}

named_enum! {
    /// Distance between the machines, with an election timeout to match.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Reach {
        /// One room, or one city: the election timeout is one second.
        #[default]
        Local = "local",
        /// Far apart, 20 to 150 ms one way between any two places: the election timeout is 2 to
        /// 5 seconds, and the fault phase lasts longer in proportion.
        Wide = "wide",
    }
}

impl Plan {
    /// Returns the plan in which the seed chooses everything else.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }
}

/// Prints the options of `raft sim` that produce this run.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {}{}", self.seed, if self.standby { " --standby" } else { "" })?;
        if self.backup {
            f.write_str(" --backup")?;
        }
        if let Some(schedule) = self.schedule {
            write!(f, " --schedule {schedule}")?;
        }
        if let Some(members) = self.members {
            write!(f, " --members {members}")?;
        }
        if let Some(storage) = self.storage {
            write!(f, " --storage {}", storage.name())?;
        }
        if let Some(network) = self.network {
            write!(f, " --network {}", network.name())?;
        }
        if let Some(length) = self.length {
            write!(f, " --length {length}ms")?;
        }
        if self.short {
            f.write_str(" --short")?;
        }
        let numbers = Vec::from_iter(self.without.iter().copied());
        for (place, group) in numbers.chunk_by(|one, next| one + 1 == *next).enumerate() {
            write!(f, "{}{}", if place == 0 { " --without " } else { "," }, group[0])?;
            if let [_, .., last] = group {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

/// Exclusive upper limit for the number of a fault; no run has so many.
const NUMBER_MAX: u32 = 1_000_000;

/// Parses the numbers of faults that a run leaves out, such as `3,5,9-12`.
///
/// # Errors
/// Returns an example of the format if the text does not have it.
pub fn parse_fault_numbers(text: &str) -> Result<BTreeSet<u32>, String> {
    let mut all = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u32>().ok().filter(|n| *n < NUMBER_MAX);
        match (number(first), number(last)) {
            (Some(first), Some(last)) if first <= last => all.extend(first..=last),
            _ => return Err("write it like 3,5,9-12".into()),
        }
    }
    Ok(all)
}
