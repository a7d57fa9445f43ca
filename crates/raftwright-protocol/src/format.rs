//! Format version of a cluster: which log entries, frames and snapshots its members write.
//!
//! The number has two parts. The first is the version of this library. An application has versions of its own
//! commands, from zero on, each of which adds [`COMMANDS_STEP`]. So a release with newer commands must not use an
//! older library.
//!
//! A program understands a range of versions. A cluster uses one of them, which is part of its
//! replicated state. A new cluster uses the newest; an existing one keeps its version until `raft
//! member finish-upgrade`, which requires that every member understands the new version. Before that, each
//! member can go back to the previous program; after it, older programs are refused.

/// The oldest version that this program reads and writes. Versions 1 and 2 were never released.
pub const FORMAT_OLDEST: u32 = 3;
/// The newest version that this program reads and writes.
pub const FORMAT_NEWEST: u32 = 3;

/// Step of the format version from one version of an embedding program's commands to the next.
pub const COMMANDS_STEP: u32 = 1000;

/// Returns the newest format version of a program whose own commands have this version.
#[must_use]
pub const fn newest_format(commands_version: u32) -> u32 {
    commands_version.saturating_mul(COMMANDS_STEP).saturating_add(FORMAT_NEWEST)
}

/// Returns the version of the embedding program's commands that a format version includes.
#[must_use]
pub const fn commands_version(format: u32) -> u32 {
    format / COMMANDS_STEP
}

/// Longest program version that is read, in bytes.
const PROGRAM_BYTES_MAX: usize = 64;

/// Change of the cluster's format version, as an entry of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatChange {
    /// The new format version.
    pub version: u32,
    /// Version of the program that made the entry. It understands the format.
    pub program: String,
}

impl FormatChange {
    /// Creates the log entry that changes the cluster's format version to `version`.
    #[must_use]
    pub fn to(version: u32) -> Self {
        Self { version, program: env!("CARGO_PKG_VERSION").into() }
    }

    /// Encodes the payload of an entry of kind `Kind::FORMAT`, or of the first no-op of a cluster:
    /// `version u32 | program version`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.version.to_le_bytes()[..], self.program.as_bytes()].concat()
    }

    /// Decodes a change of the cluster's format version from a log entry; `None` if it has another
    /// form.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (version, program) = payload.split_first_chunk()?;
        let program = std::str::from_utf8(program).ok()?;
        let is_word =
            program.len() <= PROGRAM_BYTES_MAX && program.chars().all(|c| c.is_ascii_graphic());
        is_word.then(|| Self { version: u32::from_le_bytes(*version), program: program.into() })
    }
}
