//! The trace hash, which verifies that the simulator is deterministic.
//!
//! It is a 128-bit hash of everything that happens in a run, in order. Two runs of the same plan
//! have the same hash on any machine and in any build. If their hashes differ, something other than
//! the plan has influenced the run.
//!
//! The hash covers each event and its time, each frame when it is sent and when it arrives, each
//! disk operation and its result, each step of a member, and each response to a client. At the end
//! of the run, the next value of every random stream is added too, which detects an extra or
//! missing random draw.

use std::fmt;

use xxhash_rust::xxh3::Xxh3;

/// A running hash of the events of a run. Two runs with equal hashes behaved identically.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("{:032x}", self.digest())]
pub struct TraceHash(Box<Xxh3>);

impl TraceHash {
    /// Adds a number.
    pub fn number(&mut self, number: u64) {
        self.0.update(&number.to_le_bytes());
    }

    /// Adds bytes, prefixed with their length, so that `ab`, `c` and `a`, `bc` hash differently.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    /// Adds formatted text, followed by a zero byte.
    pub fn text(&mut self, text: fmt::Arguments<'_>) {
        // Writing to a hash never fails.
        let _written = fmt::write(self, text);
        self.0.update(&[0]);
    }

    /// Returns the hash of everything that has been added so far.
    #[must_use]
    pub fn digest(&self) -> u128 {
        self.0.digest128()
    }
}

impl fmt::Write for TraceHash {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        self.0.update(text.as_bytes());
        Ok(())
    }
}
