//! Limits of a replica's memory and of the work that its clients may have in progress.

use raftwright_protocol::wire::COMMAND_BYTES_MAX;

use super::SnapshotLimits;

/// Limits of the work that clients may have in progress at one member. Work is counted in units:
/// one for each request, one more for each 4 KiB that it carries, and the
/// [cost](crate::Admission::cost) of its command.
#[derive(Clone, Copy, Debug)]
pub struct ClientLimits {
    /// Units that a client gets in each turn, and that it may always have in progress. Must not be zero.
    pub quantum: u32,
    /// Units that all clients together may have in progress beyond their quanta. The default is an eighth of the
    /// default [`Limits::uncommitted_bytes_max`]. If a commit takes 100 ms, it allows 20,000 requests or 80 MiB a
    /// second.
    pub shared_max: u32,
    /// Bytes of answers that clients have not read yet, for all clients together.
    pub unread_bytes_max: usize,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self { quantum: 16, shared_max: 2048, unread_bytes_max: 256 * 1024 * 1024 }
    }
}

/// Limits of a replica's memory, and of the work that it does in one step.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Size of the largest command in bytes.
    pub command_bytes_max: u64,
    /// Bytes of commands in the log that are not committed yet, or not durable here.
    pub uncommitted_bytes_max: u64,
    /// Number of committed entries that are not applied yet.
    pub unapplied_entries_max: u64,
    /// Approximate bytes of entries that one call applies.
    pub apply_bytes_max: u64,
    /// Size of the largest query in bytes.
    pub query_bytes_max: u64,
    /// Bytes of queries that wait for an answer. One client may use an eighth of them for reads
    /// that wait for changes.
    pub waiting_query_bytes_max: u64,
    /// Number of waiting reads that one call checks for changes.
    pub change_checks_max: usize,
    /// Approximate bytes of answers to queries that one call produces.
    pub answer_bytes_max: u64,
    /// Bytes of log reserved for entries that must always be written: votes, no-ops,
    /// configurations.
    pub reserved_log_bytes: u64,
    /// Bytes of log that must be free beyond the reserve to admit an entry, however small it is. So a full disk
    /// refuses all entries up to this size alike. Otherwise the entry that expires a lease could fit after its
    /// renewal was refused.
    pub entry_room_min: u64,
    /// Limits of the work that clients may have in progress.
    pub clients: ClientLimits,
    /// Limits for taking snapshots and compacting the log.
    pub snapshots: SnapshotLimits,
    /// Milliseconds between two automatic comparisons of the members' states; `None` turns them off. Must not be
    /// zero.
    pub verify_interval: Option<u64>,
    /// Milliseconds from a change of a state machine on disk to its commit; more if the sessions are large.
    pub commit_interval: u64,
    /// Bytes of applied entries after which a state machine on disk commits at once. Until the commit, their changes
    /// may be held in memory.
    pub commit_bytes: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            command_bytes_max: COMMAND_BYTES_MAX as u64,
            uncommitted_bytes_max: 64 * 1024 * 1024,
            unapplied_entries_max: 256 * 1024,
            apply_bytes_max: 1024 * 1024,
            query_bytes_max: 64 * 1024,
            waiting_query_bytes_max: 16 * 1024 * 1024,
            change_checks_max: 256,
            answer_bytes_max: 4 * 1024 * 1024,
            reserved_log_bytes: 1024 * 1024,
            entry_room_min: 2 * 1024 * 1024,
            clients: ClientLimits::default(),
            snapshots: SnapshotLimits::default(),
            verify_interval: None,
            commit_interval: 1000,
            commit_bytes: 64 * 1024 * 1024,
        }
    }
}
