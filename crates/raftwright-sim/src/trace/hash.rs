//! The trace hash: 128 bits over everything that happens in a run, in order. Two runs of one plan
//! have the same hash, on any machine and in any build. If they differ, something outside of the
//! plan influences the run.
//!
//! The hash covers each event and its time, each frame when it is sent and when it arrives, all
//! requests to the disks and their answers, each step of a member, and each answer to a client. At
//! the end it also covers the next number of every random stream, so that one draw more or less is
//! noticed.

use std::fmt;

use xxhash_rust::xxh3::Xxh3;

/// Hash of the events of a run. Two runs with equal hashes did the same.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("{:032x}", self.digest())]
pub struct TraceHash(Box<Xxh3>);

impl TraceHash {
    /// Adds a number.
    pub fn number(&mut self, number: u64) {
        self.0.update(&number.to_le_bytes());
    }

    /// Adds bytes. Their length goes first, so that the bytes are not confused with what follows.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.0.update(bytes);
    }

    /// Adds a text.
    pub fn text(&mut self, text: fmt::Arguments<'_>) {
        // Writing to a hash never fails.
        let _ = fmt::write(self, text);
        self.0.update(&[0]);
    }

    /// Returns the hash of everything so far.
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
