//! The cluster's format version, which determines the log entries, frames and snapshots that its
//! members may write.
//!
//! The number combines two versions: this library's format version, and the version of the
//! application's own commands, which starts at zero and is multiplied by [`COMMANDS_STEP`]. For
//! example, 2004 means commands version 2 with library format 4. Versions are compared as single
//! numbers, so an application release with newer commands must not use an older library.
//!
//! Each binary supports a range of format versions. The cluster uses exactly one version, which is
//! part of its replicated state. A new cluster uses the newest version. An existing cluster keeps
//! its version until an operator runs `raft member finish-upgrade`, which requires every member to
//! support the new version. Before that command, any member can be rolled back to the previous
//! binary. After it, older binaries are rejected.

/// The oldest format version that this library reads. It never rises, because data opens in every
/// later release. Versions 1 and 2 were never released.
pub const FORMAT_OLDEST: u32 = 3;
/// The newest format version that this library reads and writes.
pub const FORMAT_NEWEST: u32 = 5;

/// The amount that each version of an application's commands adds to the format version.
pub const COMMANDS_STEP: u32 = 1000;

/// Returns the newest format version that an application with this commands version supports.
#[must_use]
pub const fn newest_format(commands_version: u32) -> u32 {
    commands_version.saturating_mul(COMMANDS_STEP).saturating_add(FORMAT_NEWEST)
}

/// Extracts the version of the application's commands from a format version.
#[must_use]
pub const fn commands_version(format: u32) -> u32 {
    format / COMMANDS_STEP
}

/// Extracts this library's own format version from a format version.
#[must_use]
pub const fn library_format(format: u32) -> u32 {
    format % COMMANDS_STEP
}

/// Returns `true` if snapshots record the last command, and the state hash leaves out responses.
#[must_use]
pub const fn has_format_4(format: u32) -> bool {
    library_format(format) >= 4
}

/// Returns `true` if every member runs version 0.8.0 or later, so that this release's entries, frames
/// and files may be written.
#[must_use]
pub const fn has_format_5(format: u32) -> bool {
    library_format(format) >= 5
}

/// Describes a format version for people, who should see its two parts as separate numbers.
#[must_use]
pub fn describe(format: u32) -> String {
    let (library, commands) = (library_format(format), commands_version(format));
    format!("format version {library} with commands version {commands}")
}

/// Maximum length of [`FormatChange::program`] when decoding, in bytes.
const PROGRAM_BYTES_MAX: usize = 64;

/// The payload of a log entry that changes the cluster's format version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormatChange {
    /// The new format version.
    pub version: u32,
    /// Version of the binary that created the entry, and which therefore supports the new format.
    pub program: String,
}

impl FormatChange {
    /// Creates a change to the format version `version`.
    #[must_use]
    pub fn to(version: u32) -> Self {
        Self { version, program: env!("CARGO_PKG_VERSION").into() }
    }

    /// Encodes the change as `version u32 | program version`. This is the payload of a
    /// `Kind::FORMAT` entry, and of a cluster's first no-op entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.version.to_le_bytes()[..], self.program.as_bytes()].concat()
    }

    /// Decodes the payload of a log entry. Returns `None` if the payload is malformed.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (version, program) = payload.split_first_chunk()?;
        let program = std::str::from_utf8(program).ok()?;
        let is_word =
            program.len() <= PROGRAM_BYTES_MAX && program.chars().all(|c| c.is_ascii_graphic());
        is_word.then(|| Self { version: u32::from_le_bytes(*version), program: program.into() })
    }
}
