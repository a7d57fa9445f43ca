//! Generates the random entries of a check.

use bytes::Bytes;
use raftwright_core::Random;

use super::replay::{Step, Subject};
use crate::{CodecError, StateMachine};

/// Average number of entries between disturbances, between database commits, and between entries
/// that only trigger a wake.
pub(super) const INTERVAL: u64 = 10;

/// The latest wake time that a round jumps to, in milliseconds of cluster time (about 35 years). A
/// jump to a time near `u64::MAX` would overflow the times of the following entries.
const WAKE_MAX: u64 = 1 << 40;

/// A sequence of random entries. The last one is always [saved](Step::is_saved).
pub(super) struct Entries {
    index: u64,
    last_index: u64,
    time_ms: u64,
    /// Entries are less than 2^`bits_max` ms apart. No time passes in some sequences, and hours pass
    /// in others.
    bits_max: u64,
}

impl Entries {
    /// Prepares `count` entries that follow `previous`, or begin the log.
    pub(super) fn new(count: u64, previous: Option<&Step>, random: &mut Random) -> Self {
        let (index, time_ms) = previous.map_or((0, 0), |step| (step.index, step.time_ms));
        Self { index, last_index: index + count, time_ms, bits_max: random.below(25) }
    }

    /// Returns the next entry for `subject`, under its newest commands version.
    pub(super) fn next<M: StateMachine>(
        &mut self,
        subject: &Subject<'_, M>,
        random: &mut Random,
        command: &mut dyn FnMut(&mut Random) -> Result<Bytes, CodecError>,
    ) -> Result<Option<Step>, CodecError> {
        if self.index == self.last_index {
            return Ok(None);
        }
        self.index += 1;
        let bits = random.below(self.bits_max + 1);
        self.time_ms += random.below(1 << bits);
        let is_wake = random.below(INTERVAL) == 0;
        let wake = subject.machine.next_wake().filter(|wake| is_wake && *wake <= WAKE_MAX);
        self.time_ms = self.time_ms.max(wake.unwrap_or(0));

        let command = match wake {
            Some(_) => None,
            None => Some(command(random)?),
        };
        // An in-memory state is compared after every entry. A database is compared only after a
        // commit. Most entries are not followed by a commit, so that a crash has changes to lose.
        let is_saved = subject.kind.disk.is_none()
            || random.below(INTERVAL) == 0
            || self.index == self.last_index;
        Ok(Some(Step {
            index: self.index,
            time_ms: self.time_ms,
            version: M::VERSION,
            command,
            is_saved,
            snapshot: Bytes::new(),
        }))
    }
}
