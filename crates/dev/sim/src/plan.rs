//! The plan of a simulation run: the seed and the options that determine everything in the run.

use std::collections::BTreeSet;
use std::fmt;

use crate::schedule::Schedule;

/// The input of a simulation run. Equal plans produce identical runs, event for event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Seed of all random numbers.
    pub seed: u64,
    /// Whether the cluster also writes a continuous backup.
    pub backup: bool,
    /// Fault schedule; drawn from the seed if `None`.
    pub schedule: Option<Schedule>,
    /// Number of initial members; drawn from the seed if `None`.
    pub members: Option<usize>,
    /// Amount of disk corruption; drawn from the seed if `None`.
    pub storage: Option<Storage>,
    /// Kind of network; drawn from the seed if `None`.
    pub network: Option<Reach>,
    /// Length of the fault phase, in virtual milliseconds; drawn from the seed if `None`.
    pub length: Option<u64>,
    /// Whether the fault phase ends soon after [`EVENTS_MIN`] events.
    pub short: bool,
    /// Numbers of the faults to skip. Faults are numbered from 0 in the order in which they are
    /// due.
    pub without: BTreeSet<u32>,
}

/// Minimum number of events in the fault phase of a [short](Plan::short) run. The fault phase ends
/// soon after it reaches this number.
pub const EVENTS_MIN: u64 = 1500;

named_enum! {
    /// How much disk corruption a run may inject.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Storage {
        /// Corruption that a cluster must survive, because a quorum keeps an intact copy of all
        /// data.
        #[default]
        Tolerated = "tolerated",
        /// More corruption than a cluster can survive. The cluster may stop, but it must report the
        /// reason and must never serve wrong data.
        Exceeded = "exceeded",
    }
}

named_enum! {
    /// The network latency between the machines, with a matching election timeout.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub enum Reach {
        /// A network within one data center or city. The election timeout is one second.
        #[default]
        Local = "local",
        /// A wide-area network with a one-way latency of 20 to 150 ms between any two participants.
        /// The election timeout is 2 to 5 seconds, and the fault phase is proportionally longer.
        Wide = "wide",
    }
}

impl Plan {
    /// Returns a plan that leaves all other settings to be drawn from `seed`.
    #[must_use]
    pub fn of_seed(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }
}

/// Formats the plan as the `raft sim` options that reproduce the run.
impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {}", self.seed)?;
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
        // Write consecutive fault numbers as ranges, as in `0-2,5`.
        let numbers = Vec::from_iter(self.without.iter().copied());
        for (index, group) in numbers.chunk_by(|one, next| one + 1 == *next).enumerate() {
            write!(f, "{}{}", if index == 0 { " --without " } else { "," }, group[0])?;
            if let [_, .., last] = group {
                write!(f, "-{last}")?;
            }
        }
        Ok(())
    }
}

/// Exclusive upper limit for fault numbers. No run has this many faults.
const NUMBER_MAX: u32 = 1_000_000;

/// Parses a list of fault numbers and inclusive ranges, such as `3,5,9-12`.
///
/// # Errors
/// Returns a message with an example if the text is not in this format, or if a number is 1,000,000
/// or higher.
pub fn parse_fault_numbers(text: &str) -> Result<BTreeSet<u32>, String> {
    let mut all = BTreeSet::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let number = |text: &str| text.trim().parse::<u32>().ok().filter(|n| *n < NUMBER_MAX);
        match (number(first), number(last)) {
            (Some(first), Some(last)) if first <= last => all.extend(first..=last),
            _ => return Err("must be a list of numbers and ranges, such as 3,5,9-12".into()),
        }
    }
    Ok(all)
}
