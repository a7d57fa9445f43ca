//! The commands that change a standby (a read-only copy of another cluster, its source), and their
//! encoding. `mod.rs` shows a typical sequence of steps.
//!
//! A step is encoded as `STANDBY_FORMAT | kind u8 | list of u64 | length-prefixed data`.

use std::fmt;

use bytes::{BufMut, Bytes};

use crate::command::answer::LeaseTtl;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::refusal::Refusal;

/// First byte of an encoded [`Step`].
pub const STANDBY_FORMAT: u8 = 4;

/// Maximum number of leases in one step.
pub const LEASES_MAX: usize = 10_000;

/// A command that changes a standby.
///
/// Records are sent as an *upload*: a byte stream that may be split across several steps at any
/// position. In the first step of an upload, `after` is 0. In each later step, `after` must equal
/// [`Standby::piece`](super::Standby::piece), which keeps the steps of different uploads from being
/// mixed.
///
/// A step that has an `epoch` is rejected unless that value equals the current
/// [`Standby::epoch`](super::Standby::epoch).
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Step {
    /// Turns an empty store into a standby.
    Begin,
    /// Records that the source had at least this revision at this date. A revision of 0 records
    /// only that the source responded.
    Seen { revision: u64, date_ms: u64 },
    /// Adds bytes to an upload. Readers cannot see the staged records yet.
    Stage { after: u64, bytes: Bytes },
    /// Finishes an upload with these bytes, and adds its records to the store as the next
    /// revisions.
    Publish { after: u64, bytes: Bytes },
    /// Finishes an upload with these bytes, and replaces the key-value store with its records,
    /// which are a snapshot of the cluster `source`. Every import except the first requires a
    /// [`Step::Reimport`].
    Import { after: u64, source: u64, compacted: u64, bytes: Bytes },
    /// Compacts the history up to a revision.
    Compact(u64),
    /// Sets the TTLs of leases. A TTL of 0 removes the lease if it has no keys.
    Leases { epoch: u64, ttls_ms: Vec<LeaseTtl> },
    /// Records in [`Standby::users`](super::Standby::users) that this version of the source's users
    /// and roles has been copied.
    Users(u64),
    /// Marks the users as not copied. The leader then copies them again, and no cutover can start
    /// until that copy is complete.
    InvalidateUsers,
    /// Records why replication is interrupted. An empty string clears the problem. This step
    /// cancels a [`Step::Reimport`].
    Problem(String),
    /// Stops replication until a [`Step::Reimport`], because the source has lost changes that the
    /// standby has.
    Diverged(String),
    /// Starts or retries a cutover. This starts the next epoch, whose number is the ID of the fence
    /// that makes the source read-only.
    Fence { epoch: u64 },
    /// Records that the source is fenced at this revision and that the standby has all of its data.
    /// The source may now be stopped.
    Stop { epoch: u64, revision: u64, addresses: Vec<String> },
    /// Records that a member has bound one of the source's addresses.
    Hold { epoch: u64, address: String },
    /// Promotes the standby after the source has stopped. The store starts to accept writes, and
    /// every lease restarts with its full TTL.
    Promote { epoch: u64 },
    /// Promotes the standby without the source's cooperation (forced promotion). The revision jumps
    /// ahead, as it does after a restore from a backup.
    PromoteAlone,
    /// Aborts a cutover and starts the next epoch. The cutover's fence may be lifted only after
    /// this step has been applied.
    Abort { epoch: u64 },
    /// Records that the fences of all earlier epochs have been lifted.
    Lifted { epoch: u64 },
    /// Allows the next upload to replace the standby's data, whatever that upload contains. Starts
    /// the next epoch.
    Reimport { epoch: u64 },
    /// Changes no data. Committing this step proves that the standby has a quorum.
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
