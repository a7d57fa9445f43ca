//! The commands that change a standby. Each is `kind u8 | list of numbers u64 | data as a piece`.

use std::fmt;

use bytes::{BufMut, Bytes};

use crate::command::answer::LeaseTtl;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::refusal::Refusal;

/// First byte of a [`Step`].
pub const STANDBY_FORMAT: u8 = 4;

/// Maximum number of leases in a step.
pub const LEASES_MAX: usize = 10_000;

/// A command for a standby. Records are a stream of pieces, which may be cut anywhere. `after` is
/// [`Standby::piece`](super::Standby::piece) if the step continues an upload, and 0 if it begins one. A step with an
/// `epoch` is refused in any other [`Standby::epoch`](super::Standby::epoch).
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Step {
    /// Makes an empty store a standby.
    Begin,
    /// The source had this revision, or a newer one, at this date. 0 says only that it has answered.
    Seen { revision: u64, date_ms: u64 },
    /// Stages bytes of records. No reader sees them yet.
    Stage { after: u64, bytes: Bytes },
    /// Publishes the staged records and these as the next revisions.
    Publish { after: u64, bytes: Bytes },
    /// Replaces the map by the staged records and these: a snapshot of the cluster `source`. After the first import, it
    /// needs a [`Step::Reimport`].
    Import { after: u64, source: u64, compacted: u64, bytes: Bytes },
    /// Removes the history up to a revision.
    Compact(u64),
    /// Sets the time of leases in milliseconds, by id. 0 removes a lease that has no keys.
    Leases { epoch: u64, ttls_ms: Vec<LeaseTtl> },
    /// The users and roles were copied at this version: sets [`Standby::users`](super::Standby::users).
    Users(u64),
    /// Marks the users as not copied. The leader then copies them again, and no cutover begins until it has.
    InvalidateUsers,
    /// Says why following is interrupted. It ends a [`Step::Reimport`].
    Problem(String),
    /// Ends following until a [`Step::Reimport`], because the source has lost changes that the standby has.
    Diverged(String),
    /// Begins a cutover, or another attempt, and with it the next epoch, which is the id of its fence.
    Fence { epoch: u64 },
    /// The source is fenced at this revision, and the standby has all of it. The source may now be stopped.
    Stop { epoch: u64, revision: u64, addresses: Vec<String> },
    /// A member has bound an address of the source.
    Hold { epoch: u64, address: String },
    /// The source has stopped. The store accepts writes, and each lease has its full time.
    Promote { epoch: u64 },
    /// The same without the source. The revision is bumped, as after a restore.
    PromoteAlone,
    /// Ends a cutover, and with it the epoch. Only then may its fence be lifted.
    Abort { epoch: u64 },
    /// The fences of all earlier epochs are lifted.
    Lifted { epoch: u64 },
    /// Lets the next upload replace the copy, whatever it contains. Ends the epoch.
    Reimport { epoch: u64 },
    /// Leaves the copy as it is. It shows that the standby can commit.
    NoOp,
}

impl Step {
    pub(crate) fn encode(&self) -> Bytes {
        let joined;
        let (kind, numbers, data): (u8, &[u64], &[u8]) = match self {
            Self::Begin => (0, &[], b""),
            Self::Seen { revision, date_ms } => (1, &[*revision, *date_ms], b""),
            Self::Stage { after, bytes } => (2, &[*after], bytes),
            Self::Publish { after, bytes } => (3, &[*after], bytes),
            Self::Import { after, source, compacted, bytes } => {
                (4, &[*after, *source, *compacted], bytes)
            }
            Self::Compact(revision) => (5, &[*revision], b""),
            Self::Leases { epoch, ttls_ms } => {
                let pairs = ttls_ms.iter().flat_map(|lease| [lease.id, lease.ttl_ms]);
                (6, &Vec::from_iter([*epoch].into_iter().chain(pairs)), b"")
            }
            Self::Users(version) => (7, &[*version], b""),
            Self::Problem(why) => (8, &[], why.as_bytes()),
            Self::Diverged(why) => (9, &[], why.as_bytes()),
            Self::Fence { epoch } => (10, &[*epoch], b""),
            Self::Stop { epoch, revision, addresses } => {
                joined = addresses.join(" ");
                (11, &[*epoch, *revision], joined.as_bytes())
            }
            Self::Hold { epoch, address } => (12, &[*epoch], address.as_bytes()),
            Self::Promote { epoch } => (13, &[*epoch], b""),
            Self::PromoteAlone => (14, &[], b""),
            Self::Abort { epoch } => (15, &[*epoch], b""),
            Self::Lifted { epoch } => (16, &[*epoch], b""),
            Self::Reimport { epoch } => (17, &[*epoch], b""),
            Self::InvalidateUsers => (18, &[], b""),
            Self::NoOp => (19, &[], b""),
        };
        let mut bytes = vec![STANDBY_FORMAT, kind];
        put_list(&mut bytes, numbers, |number, to| to.put_u64_le(*number));
        put_piece(&mut bytes, data);
        bytes.into()
    }

    pub(crate) fn decode(encoded: &Bytes) -> Result<Self, Refusal> {
        let mut reader = Reader::of_format(encoded, STANDBY_FORMAT)?;
        let kind = reader.u8()?;
        let numbers = reader.list(1 + 2 * LEASES_MAX, Reader::u64)?;
        let bytes = reader.piece()?;
        reader.end()?;
        let text = || str::from_utf8(&bytes).map(String::from).map_err(|_| Refusal::Malformed);
        Ok(match (kind, &*numbers, bytes.is_empty()) {
            (0, [], true) => Self::Begin,
            (1, &[revision, date_ms], true) => Self::Seen { revision, date_ms },
            (2, &[after], _) => Self::Stage { after, bytes },
            (3, &[after], _) => Self::Publish { after, bytes },
            (4, &[after, source, compacted], _) => Self::Import { after, source, compacted, bytes },
            (5, &[revision], true) => Self::Compact(revision),
            (6, [epoch, pairs @ ..], true) if pairs.len() % 2 == 0 => {
                let leases =
                    pairs.as_chunks().0.iter().map(|&[id, ttl_ms]| LeaseTtl { id, ttl_ms });
                Self::Leases { epoch: *epoch, ttls_ms: leases.collect() }
            }
            (7, &[version], true) => Self::Users(version),
            (8, [], _) => Self::Problem(text()?),
            (9, [], _) => Self::Diverged(text()?),
            (10, &[epoch], true) => Self::Fence { epoch },
            (11, &[epoch, revision], false) => Self::Stop {
                epoch,
                revision,
                addresses: text()?.split(' ').map(Into::into).collect(),
            },
            (12, &[epoch], _) => Self::Hold { epoch, address: text()? },
            (13, &[epoch], true) => Self::Promote { epoch },
            (14, [], true) => Self::PromoteAlone,
            (15, &[epoch], true) => Self::Abort { epoch },
            (16, &[epoch], true) => Self::Lifted { epoch },
            (17, &[epoch], true) => Self::Reimport { epoch },
            (18, [], true) => Self::InvalidateUsers,
            (19, [], true) => Self::NoOp,
            _ => return Err(Refusal::Malformed),
        })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stage { bytes, .. } => write!(f, "stage {} bytes", bytes.len()),
            Self::Publish { bytes, .. } => write!(f, "publish {} bytes", bytes.len()),
            Self::Import { source, .. } => write!(f, "import a snapshot of {source:x}"),
            Self::Leases { ttls_ms, .. } => write!(f, "copy {} leases", ttls_ms.len()),
            short => write!(f, "{short:?}"),
        }
    }
}
