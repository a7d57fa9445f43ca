//! Limits on a replica's memory use, and on the work that its clients may have in progress.

use raftwright_protocol::payload::CommandKey;
use raftwright_protocol::wire::COMMAND_BYTES_MAX;

use super::SnapshotLimits;

/// Limits on the work that clients may have in progress at one member.
///
/// Work is measured in units. A request costs one unit, plus one for each 4 KiB of its size, plus
/// the [cost](crate::Admission::cost) of its command.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Units that a client receives in each round of fair queuing. A client may always have this
    /// many units in progress. Must not be zero.
    pub quantum: u32,
    /// Units that all clients together may have in progress beyond their quanta.
    ///
    /// The default corresponds to one eighth of the default [`Limits::uncommitted_bytes_max`]. If a
    /// commit takes 100 ms, it allows 20,000 requests/s or 80 MiB/s.
    pub shared_max: u32,
    /// A read with a large response is rejected as busy if the responses that clients have not read
    /// yet would then exceed this many bytes.
    pub unread_bytes_max: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self { quantum: 16, shared_max: 2048, unread_bytes_max: 256 * 1024 * 1024 }
    }
}

/// Limits on a replica's memory use, and on the work that it does in one step.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum size of a command in bytes.
    pub command_bytes_max: u64,
    /// Maximum total size, in bytes, of the commands that are not committed yet or not yet durable
    /// on this member. Above it, the leader rejects writes as busy.
    pub uncommitted_bytes_max: u64,
    /// Maximum number of committed entries that are not applied yet. Above it, the leader rejects
    /// writes as busy.
    pub unapplied_entries_max: u64,
    /// Approximate limit on the bytes of entries that one job of the state machine applies, and
    /// also on the bytes of their responses.
    pub apply_bytes_max: u64,
    /// Size in bytes at which the table of idempotency keys is full, for the writes that this member
    /// admits as the leader. Must be a power of two.
    pub key_table_bytes_max: u32,
    /// Maximum size of a query in bytes.
    pub query_bytes_max: u64,
    /// Maximum total size of pending queries in bytes. Reads that wait for changes may use half
    /// of this.
    pub waiting_query_bytes_max: u64,
    /// Maximum number of waiting reads that are checked for changes in one step.
    pub change_checks_max: usize,
    /// Approximate limit on the bytes of query responses that one job of the state machine
    /// produces.
    pub answer_bytes_max: u64,
    /// Disk space in bytes that is reserved for log writes that must always succeed: votes, no-ops
    /// and configurations.
    pub reserved_log_bytes: u64,
    /// Minimum free space in bytes, beyond the reserve, that is required to admit an entry of any
    /// size.
    ///
    /// A full disk thus rejects all entries up to this size equally. Otherwise a lease renewal
    /// could be rejected while the smaller entry that expires the lease still fits.
    pub entry_room_min: u64,
    /// Limits on the work that clients may have in progress.
    pub clients: ClientLimits,
    /// Limits for taking snapshots and compacting the log.
    pub snapshots: SnapshotLimits,
    /// Interval between automatic comparisons of the members' state hashes, in milliseconds. `None`
    /// disables them. Must not be zero.
    pub verify_interval: Option<u64>,
    /// Identifies the build of the application, or is 0. A member that starts with another one is compared with
    /// the others, and replaces a state that was outvoted.
    pub release: u64,
    /// Whether the leader compares the states after a member has copied one. Only the lessons, which
    /// show plain Raft, turn this off.
    pub compares_copies: bool,
    /// The amount by which a leader raises the revision after an operator has given up lost entries.
    pub bump_after_loss: u64,
    /// Delay between a change to a state machine on disk and the commit of its database, in
    /// milliseconds. The delay is longer if the session table is large.
    pub commit_interval: u64,
    /// Bytes of applied entries after which a state machine on disk commits immediately. This
    /// bounds memory use, because a database may keep uncommitted changes in memory.
    pub commit_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            command_bytes_max: COMMAND_BYTES_MAX as u64,
            uncommitted_bytes_max: 64 * 1024 * 1024,
            unapplied_entries_max: 256 * 1024,
            apply_bytes_max: 1024 * 1024,
            key_table_bytes_max: CommandKey::TABLE_BYTES,
            // Both bounds of a range of the longest keys fit.
            query_bytes_max: 5 * 1024 * 1024,
            waiting_query_bytes_max: 16 * 1024 * 1024,
            change_checks_max: 256,
            answer_bytes_max: 4 * 1024 * 1024,
            reserved_log_bytes: 1024 * 1024,
            entry_room_min: 2 * 1024 * 1024,
            clients: ClientLimits::default(),
            snapshots: SnapshotLimits::default(),
            verify_interval: None,
            release: 0,
            compares_copies: true,
            bump_after_loss: super::DEFAULT_BUMP,
            commit_interval: 1000,
            commit_bytes: 64 * 1024 * 1024,
        }
    }
}
