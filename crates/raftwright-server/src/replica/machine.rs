//! The complete replicated state, and the code that applies log entries to it.
//!
//! A [`Machine`] wraps the application's state machine together with everything else that is built
//! from the log: client sessions, users, the configuration and the cluster time. All of it is saved
//! in snapshots and restored from them.
//!
//! The session table makes each write take effect only once, even if a retry puts it into the log
//! twice (Raft thesis, section 6.3). For example:
//!
//! ```text
//! index  entry                           effect
//! 17     register                        opens session 17
//! 18     session 17, sequence 1, put a   applies the command and stores the response
//! 19     session 17, sequence 1, put a   returns the stored response of entry 18
//! ```

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{ChangeOutcome, Index, LogId, Membership, RequestId, Snapshot, Term};
use raftwright_log::{Entry, ListedFile, SnapshotReader, StateFiles};
use raftwright_protocol::backup::BackupState;
use raftwright_protocol::format::{FORMAT_NEWEST, FORMAT_OLDEST, FormatChange, commands_version};
use raftwright_protocol::member_data::{DataByMember, decode_member_data};
use raftwright_protocol::payload::{CommandKey, EntryTime, Payload};
use raftwright_protocol::report::files::FileStats;
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::stats::Usage;
use raftwright_protocol::verification::{Verdict, Verification};
use raftwright_protocol::wire::{LogDigest, decode_membership, decode_users};
use raftwright_protocol::{
    Answer, CANNOT_REPAIR_ADVICE, Reason, Rejection, RequestName, UserId, WriteResult,
};

use super::commit_record::Database;
use super::digest;
use super::frozen_state::{FrozenState, decode_replica_state, invalid_data};
use super::jobs::{AppliedEntry, Halt};
use crate::sessions::{Admission, Sessions};
use crate::state_machine;
use crate::state_machine::{
    CodecError, DynStateMachine, FileNeeds, LeaseTable, NotAdmitted, NotApplied, Output,
    Persistence, Show, StoredCheckpoint, stored_response,
};
use crate::users::Users;

/// The application's state machine together with the rest of the replicated state, such as the
/// client sessions and the applied index.
#[derive(derive_more::Debug)]
#[debug("Machine {{ applied: {applied:?}, .. }}")]
pub struct Machine {
    /// The application's state machine.
    pub(super) apply: Box<dyn DynStateMachine>,
    pub(super) sessions: Sessions,
    applied: Index,
    /// Index of the last entry that the backup must contain, because it may have changed the state
    /// machine or the users. Zero while the cluster has no backup.
    pub(super) changed_at: Index,
    /// Index up to which the output lines of entries have already been printed.
    pub(super) shown: Index,
    /// Request ID of the last finished membership change.
    last_change: Option<RequestId>,
    /// Last applied configuration that is not joint, and its index.
    final_membership: (Index, Arc<Membership>),
    /// The configuration before the first entry.
    initial_members: Arc<Membership>,
    /// Position of the snapshot that this state was restored from, or of the last database commit.
    pub(super) base: Option<Snapshot>,
    /// Size of the snapshot file of `base` in bytes.
    pub(crate) base_bytes: u64,
    /// Metadata of the database, if the state machine is on disk.
    pub(crate) database: Option<Database>,
    /// Snapshot file of `base`, if the database has yet to be restored from it.
    pub(crate) unloaded: Option<SnapshotReader>,
    /// A divergence that was detected before the last restart. If set, the replica starts without
    /// serving requests.
    pub(crate) divergence: Option<super::Divergence>,
    /// The last applied entry and its configuration. Set only while the machine is carried over a
    /// restart of the member within the same process.
    pub(crate) position: Option<Snapshot>,
    /// The cluster's format version.
    format: u32,
    /// Newest format version that this binary supports.
    pub(super) newest_format: u32,
    /// Digest of all applied entries.
    digest: u64,
    /// Highest cluster time of any applied entry, in milliseconds.
    pub(super) time: u64,
    /// Users and roles.
    pub(super) users: Arc<Users>,
    /// Replicated copy of the data, such as the name, that each member in `final_membership`
    /// publishes.
    pub(super) member_data: Arc<DataByMember>,
    /// Set if the state was restored from another cluster, whose clients may have seen later
    /// writes. Reads are rejected until the first leader's entry has bumped the revision. See
    /// [`crate::storage::recovery`].
    pub(super) pending_bump: Option<u64>,
    /// The configuration, the writers and the verified point of the continuous backup.
    pub(super) backup: Arc<BackupState>,
    /// Index of the last entry that reported a state hash mismatch between a member and the
    /// majority. Backup checkpoints from before this index may contain that member's wrong state.
    pub(super) hash_mismatch_at: Index,
    /// Version of the state as of the last job. Reads that wait for changes compare against it.
    pub(super) version: u64,
    /// Revision of the state as of the last job.
    pub(super) revision: u64,
    /// Cluster time at which the state machine wants to be woken, as of the last job.
    pub(super) next_wake: Option<u64>,
    /// The leases of the state as of the last job. They may be used while another job runs.
    pub(super) leases: Option<Arc<dyn LeaseTable>>,
    /// Whether the state machine was full after its last job, or when it last rejected a command.
    pub(super) was_full: bool,
    /// Usage of the state machine's limited parts as of the last job.
    pub(super) last_usage: Arc<[Usage]>,
    /// Size of the table of idempotency keys as of the last job.
    pub(super) last_key_bytes: u64,
    /// Whether [`Maintenance::reclaim`](crate::Maintenance::reclaim) has work left. If so, another
    /// job is due.
    pub(super) has_maintenance_work: bool,
    /// Storage for the state machine's files, if any was provided.
    files: Option<StateFiles>,
    /// Names of the files that the snapshot `base` lists.
    base_files: Vec<u64>,
    /// Set if a corrupt file has kept the state machine from being loaded, or has interrupted a
    /// command. Its data is then incomplete, and must be neither read, changed nor saved.
    pub(crate) blocked_by: Option<String>,
    /// The checkpoints, background work and disk space that the files needed as of the last job.
    pub(super) file_needs: FileNeeds,
    /// The statistics of the files as of the last job.
    pub(super) file_stats: FileStats,
}

impl Machine {
    /// Creates a machine that has applied no entries. Output lines of entries up to `shown` are not
    /// printed again.
    #[must_use]
    pub fn new(apply: Box<dyn DynStateMachine>, shown: Index, initial_members: Membership) -> Self {
        let initial_members = Arc::new(initial_members);
        Self {
            apply,
            sessions: Sessions::default(),
            applied: Index(0),
            changed_at: Index(0),
            shown,
            last_change: None,
            final_membership: (Index(0), Arc::clone(&initial_members)),
            initial_members,
            base: None,
            base_bytes: 0,
            database: None,
            unloaded: None,
            divergence: None,
            position: None,
            format: FORMAT_OLDEST,
            newest_format: FORMAT_NEWEST,
            digest: 0,
            time: 0,
            users: Arc::default(),
            member_data: Arc::default(),
            pending_bump: None,
            backup: Arc::default(),
            hash_mismatch_at: Index(0),
            version: 0,
            revision: 0,
            next_wake: None,
            leases: None,
            was_full: false,
            last_usage: Arc::default(),
            last_key_bytes: 0,
            has_maintenance_work: false,
            files: None,
            base_files: Vec::new(),
            blocked_by: None,
            file_needs: FileNeeds::default(),
            file_stats: FileStats::default(),
        }
    }

    /// Sets the storage for the state machine's files.
    pub fn set_files(&mut self, files: StateFiles) {
        self.files = Some(files);
        self.offer_files();
    }

    /// Passes the file storage to the state machine, if it keeps its state in files.
    fn offer_files(&mut self) {
        if let Some(files) = &self.files
            && self.persistence() == Persistence::Files
        {
            self.apply.use_files(files.clone());
        }
    }

    /// Returns the disk space that the state machine's files can still use. It does not include the
    /// log's preallocated segments.
    pub(super) fn free_file_bytes(&self) -> u64 {
        self.files.as_ref().map_or(u64::MAX, |files| files.free_space().as_limit())
    }

    /// Returns a description of the corruption that was found in the state machine's files, if any.
    #[must_use]
    pub fn corruption(&self) -> Option<String> {
        self.files.as_ref()?.corruption().or_else(|| self.blocked_by.clone())
    }

    /// Returns `true` if this state cannot be used until a corrupt file is repaired.
    #[must_use]
    pub const fn is_blocked(&self) -> bool {
        self.blocked_by.is_some()
    }

    /// Forgets the corruption of the files that this state does not use.
    pub(super) fn forget_corruption_of_other_files(&self) {
        if let Some(files) = &self.files {
            files.forget_corruption_except(&self.base_files);
        }
    }

    /// Opens a checkpoint for the repair of corrupt files.
    pub(crate) fn open_checkpoint(
        &self,
        state: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<Box<dyn StoredCheckpoint>> {
        self.apply.open_checkpoint(state, files)
    }

    /// Limits this machine to format versions up to `newest_format`.
    #[must_use]
    pub fn with_newest_format(self, newest_format: u32) -> Self {
        Self { newest_format, ..self }
    }

    /// Returns how the state is kept on disk.
    #[must_use]
    pub fn persistence(&self) -> Persistence {
        self.apply.persistence()
    }

    /// Returns the name of the state machine.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.apply.name()
    }

    /// Returns the [version](crate::state_machine::Queries::version) of the state as of the last
    /// job.
    #[must_use]
    pub const fn state_version(&self) -> u64 {
        self.version
    }

    /// Returns the format version that the cluster uses.
    #[must_use]
    pub const fn format(&self) -> u32 {
        self.format
    }

    /// Returns the digest of all applied entries.
    #[must_use]
    pub const fn digest(&self) -> LogDigest {
        LogDigest { through: self.applied, value: self.digest, time: self.time }
    }

    /// Replaces the table of client sessions. All replicas must use the same table.
    #[must_use]
    pub fn with_sessions(self, sessions: Sessions) -> Self {
        Self { sessions, ..self }
    }

    /// Returns the table of client sessions.
    #[must_use]
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Returns the index of the last applied entry.
    #[must_use]
    pub const fn applied(&self) -> Index {
        self.applied
    }

    /// Answers a query from the current state.
    #[must_use]
    pub fn query(&self, query: &[u8]) -> Bytes {
        self.apply.begin_query(query).finish()
    }

    /// Calls `edit` with mutable access to the state machine. No server may be using the state.
    /// Returns `None` if the state machine is not of type `M`.
    pub fn edit<M: 'static, T>(&mut self, edit: impl FnOnce(&mut M) -> T) -> Option<T> {
        let mut edit = Some(edit);
        let mut result = None;
        self.apply.edit(&mut |state| {
            if let Some(state) = state.downcast_mut::<M>()
                && let Some(edit) = edit.take()
            {
                result = Some(edit(state));
            }
        });
        result
    }

    /// Lets the state machine reclaim memory, and caches the values that the replica reads between
    /// jobs, such as the version and the next wake-up time.
    ///
    /// This takes the state's lock, so it must be called on the job's thread at the end of each
    /// job.
    pub(crate) fn refresh(&mut self) {
        self.has_maintenance_work = self.apply.reclaim();
        self.version = self.apply.version(self.applied);
        self.revision = self.apply.revision();
        self.next_wake = self.apply.next_wake();
        self.leases = self.apply.lease_table();
        self.was_full = self.is_full();
        self.file_needs = self.apply.file_needs();
        self.file_stats = self.apply.file_stats().unwrap_or(self.file_stats);
        self.measure_usage();
    }

    /// Updates [`Self::last_usage`] and [`Self::last_key_bytes`].
    pub(super) fn measure_usage(&mut self) {
        self.last_usage = self.apply.usage().into();
        self.last_key_bytes = self.sessions.keys.bytes();
    }

    pub(super) fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        self.version > since && self.apply.has_changes(query, since)
    }

    /// Asks the state machine whether it admits a command. `ahead` is the size in bytes of the
    /// entries that are admitted but not applied yet. Updates `was_full` if the command is rejected
    /// for lack of space. `cannot_repair` makes the rejection for a corrupt file final.
    pub(super) fn admit(
        &mut self,
        command: &Bytes,
        ahead: u64,
        cannot_repair: bool,
    ) -> Result<(), Reason> {
        let version = commands_version(self.format);
        let Err(why) = self.apply.admits(command, version, ahead) else { return Ok(()) };
        Err(match why {
            NotAdmitted::Full(what) => {
                self.was_full = self.is_full();
                Reason::Full { what }
            }
            NotAdmitted::Unreadable(what) if cannot_repair => {
                Reason::Invalid(format!("{what}; {CANNOT_REPAIR_ADVICE}"))
            }
            NotAdmitted::Undecided(what) | NotAdmitted::Unreadable(what) => Reason::Busy { what },
            NotAdmitted::Invalid(what) => Reason::Invalid(what),
        })
    }

    pub(super) fn leader_proposal(
        &self,
        term: Term,
        time_ms: u64,
    ) -> Result<Option<Bytes>, CodecError> {
        self.apply.leader_proposal(term, time_ms, commands_version(self.format))
    }

    pub(super) fn is_full(&self) -> bool {
        self.apply.is_full().unwrap_or(self.was_full)
    }

    /// Returns the last applied configuration that is not joint, and its index.
    ///
    /// Use this configuration to find out which members were removed. A later one may still be
    /// rolled back.
    #[must_use]
    pub fn final_membership(&self) -> (Index, &Membership) {
        (self.final_membership.0, &self.final_membership.1)
    }

    /// Returns the position of the snapshot that this state was restored from, or of the last
    /// database commit. Returns `None` if there is neither, and the state was built from the first
    /// log entry.
    #[must_use]
    pub const fn restored_snapshot(&self) -> Option<&Snapshot> {
        self.base.as_ref()
    }

    /// Suppresses the output lines of log entries up to this index.
    pub(super) fn suppress_output_until(&mut self, shown: Index) {
        self.shown = self.shown.max(shown);
    }

    /// Publishes this state and its users as the ones that the application reads.
    pub(super) fn make_current(&self) {
        self.apply.make_current(&self.users, self.pending_bump.is_some() || self.is_blocked());
    }

    /// Returns an empty machine of the same type, to be restored from a snapshot. A state machine
    /// on disk is the exception: the new machine shares the database with `self`.
    #[must_use]
    pub fn fresh(&self) -> Self {
        let mut fresh = self.empty_with(self.apply.fresh());
        fresh.offer_files();
        fresh
    }

    /// Returns an empty machine of the same type, to which the log can be applied from its first
    /// entry.
    pub(super) fn before_first_entry(&self) -> Self {
        Self { final_membership: (Index(0), Arc::clone(&self.initial_members)), ..self.fresh() }
    }

    /// Returns the stand-in that the replica holds while a job owns `self`. It has no sessions.
    pub(super) fn placeholder(&self) -> Self {
        self.empty_with(self.apply.share())
    }

    fn empty_with(&self, apply: Box<dyn DynStateMachine>) -> Self {
        Self {
            sessions: self.sessions.empty_with_same_limits(),
            final_membership: self.final_membership.clone(),
            initial_members: Arc::clone(&self.initial_members),
            database: self.database,
            newest_format: self.newest_format,
            files: self.files.clone(),
            ..Self::new(apply, self.shown, Membership::default())
        }
    }

    /// Copies the applied index and the metadata at that index, including the users, from `other`.
    /// Does not copy the state machine's data or the sessions.
    pub(super) fn copy_position(&mut self, other: &Self) {
        self.applied = other.applied;
        self.changed_at = other.changed_at;
        self.shown = other.shown;
        self.final_membership = other.final_membership.clone();
        self.base.clone_from(&other.base);
        self.database = other.database;
        self.format = other.format;
        self.digest = other.digest;
        self.time = other.time;
        self.users = Arc::clone(&other.users);
        self.member_data = Arc::clone(&other.member_data);
        self.was_full = other.was_full;
        self.last_usage = Arc::clone(&other.last_usage);
        self.last_key_bytes = other.last_key_bytes;
        self.pending_bump = other.pending_bump;
        self.backup = Arc::clone(&other.backup);
        self.hash_mismatch_at = other.hash_mismatch_at;
        self.revision = other.revision;
        self.leases.clone_from(&other.leases);
        self.file_needs.reserved_bytes = other.file_needs.reserved_bytes;
        self.file_needs.reclaimable_bytes = other.file_needs.reclaimable_bytes;
        self.file_stats = other.file_stats;
    }

    /// Copies the current state for a snapshot. `position` is the last applied entry with the
    /// configuration at that entry.
    pub(crate) fn freeze(&self, position: Snapshot) -> io::Result<FrozenState> {
        let frozen = self.freeze_with(position, self.apply.checkpoint()?);
        Ok(FrozenState { check: self.apply.snapshot_check(), ..frozen })
    }

    /// Like [`Self::freeze`], but for a copy that is only hashed and never written.
    pub(super) fn freeze_for_hash(&self, position: Snapshot) -> io::Result<FrozenState> {
        Ok(self.freeze_with(position, self.apply.snapshot()?))
    }

    /// Like [`Self::freeze`], but uses `state` as the state machine's data.
    pub(super) fn freeze_with(
        &self,
        position: Snapshot,
        state: Box<dyn state_machine::Snapshot>,
    ) -> FrozenState {
        FrozenState {
            position,
            state_machine: self.name(),
            state,
            check: None,
            sessions: self.sessions.clone(),
            last_change: self.last_change,
            final_membership: self.final_membership.clone(),
            format: self.format,
            digest: self.digest,
            time: self.time,
            pending_bump: self.pending_bump,
            backup: Arc::clone(&self.backup),
            changed_at: self.changed_at,
            hash_mismatch_at: self.hash_mismatch_at,
            users: Arc::clone(&self.users),
            member_data: Arc::clone(&self.member_data),
            supersedes: None,
        }
    }

    /// Returns by how much a new cluster that starts from this state bumps its revision.
    ///
    /// A bump that is pending in this state is added to `wanted`, because the old cluster may have
    /// applied it and served clients after the state was saved.
    #[must_use]
    pub fn bump_of_new_cluster(&self, wanted: u64) -> u64 {
        wanted.saturating_add(self.pending_bump.unwrap_or(0))
    }

    /// Copies the state as the first snapshot of a new cluster.
    ///
    /// The old membership history is dropped, and `initial_members` becomes the configuration at
    /// index 0. Sessions are kept, so a client that retries a request gets the same response as
    /// before. `bump` comes from [`Self::bump_of_new_cluster`].
    ///
    /// # Errors
    /// Returns an error if the state machine cannot be copied.
    pub fn freeze_for_new_cluster(
        &self,
        at: LogId,
        initial_members: Membership,
        bump: u64,
    ) -> io::Result<FrozenState> {
        let membership = Arc::new(initial_members);
        // The new cluster may lack later changes that have invalidated some of the tokens.
        let mut users = Arc::clone(&self.users);
        Arc::make_mut(&mut users).revoke_tokens();
        let position =
            Snapshot { at, membership_index: Index(0), membership: Arc::clone(&membership) };
        Ok(FrozenState {
            last_change: None,
            final_membership: (Index(0), membership),
            // No member of the new cluster runs an older version.
            format: self.newest_format,
            digest: 0,
            pending_bump: (bump > 0).then_some(bump),
            backup: Arc::new(self.backup.for_new_cluster()),
            changed_at: Index(0),
            users,
            // The new cluster reuses the member IDs for different servers.
            member_data: Arc::default(),
            ..self.freeze(position)?
        })
    }

    /// Restores the state machine and the rest of the replicated state from a snapshot.
    ///
    /// `own` is the output of [`FrozenState::own`]. `state` provides the state machine's data,
    /// which may refer to `files`.
    ///
    /// # Errors
    /// Returns an error if `state` cannot be read or either part is invalid. The machine must not
    /// be used after an error.
    pub fn restore(
        &mut self,
        at: LogId,
        own: &[u8],
        state: &mut dyn Read,
        files: Vec<ListedFile>,
    ) -> io::Result<()> {
        self.restore_without_state(at, own)?;
        self.base_files = files.iter().map(|listed| listed.file.name()).collect();
        self.apply.restore(state, files)?;
        self.offer_files();
        self.refresh();
        Ok(())
    }

    /// Restores everything except the state machine's data. Does not call the state machine.
    pub(crate) fn restore_without_state(&mut self, at: LogId, own: &[u8]) -> io::Result<()> {
        let own = decode_replica_state(own)?;
        if own.format > self.newest_format {
            let theirs = own.format;
            let ours = self.newest_format;
            let what = format!(
                "the snapshot has format version {theirs}, but this binary supports only versions \
                 up to {ours}; use a newer binary"
            );
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }

        let membership = decode_membership(&own.membership).map_err(invalid_data)?;
        let final_membership = decode_membership(&own.final_membership).map_err(invalid_data)?;
        let membership_index = Index(own.membership_index);
        let final_membership_index = Index(own.final_membership_index);
        if final_membership_index > membership_index || membership_index > at.index {
            return Err(invalid_data(format!(
                "configuration indexes {final_membership_index} and {membership_index} are out \
                 of order or beyond the snapshot's last entry {at}"
            )));
        }

        let last_change = match &own.last_change {
            Some(bytes) => {
                let id = <[u8; 16]>::try_from(&bytes[..])
                    .map_err(|_| invalid_data("a membership request ID is not 16 bytes long"))?;
                Some(RequestId(u128::from_be_bytes(id)))
            }
            None => None,
        };
        let users =
            decode_users(&own.users).ok_or_else(|| invalid_data("cannot decode the users"))?;
        let member_data = decode_member_data(&own.member_data)
            .ok_or_else(|| invalid_data("cannot decode the member data"))?;
        let sessions = own.sessions.unwrap_or_default();
        self.sessions = self.sessions.decode_sessions(sessions).map_err(invalid_data)?;

        self.applied = at.index;
        self.changed_at = Index(own.changed_at);
        // The entries that the snapshot covers are never applied here, so they print nothing.
        self.suppress_output_until(at.index);
        self.last_change = last_change;
        self.final_membership = (final_membership_index, Arc::new(final_membership));
        self.format = own.format;
        self.digest = own.digest;
        self.time = own.time;
        self.users = Arc::new(Users::new(users));
        self.pending_bump = own.bump;
        self.backup = Arc::new(own.backup.unwrap_or_default());
        self.hash_mismatch_at = Index(own.hash_mismatch_at);
        self.member_data = Arc::new(member_data);
        self.base = Some(Snapshot { at, membership_index, membership: Arc::new(membership) });
        Ok(())
    }

    /// Applies entries that this member has applied before. Their responses were sent and their
    /// output was printed at that time.
    pub(crate) fn replay(&mut self, entries: &[Entry]) -> Result<(), Halt> {
        for entry in entries {
            self.apply_entry(entry, &mut Output::default())?;
        }
        self.refresh();
        Ok(())
    }

    /// Applies the next log entries. Appends the result of each entry to `applied`, and its output
    /// to `lines`.
    ///
    /// Stops early once the responses take `bytes_max`, because a small command can have a large
    /// response.
    pub(super) fn apply_entries(
        &mut self,
        entries: &[Entry],
        bytes_max: u64,
        applied: &mut Vec<AppliedEntry>,
        lines: &mut Vec<(Index, Vec<Show>)>,
    ) -> Result<(), Halt> {
        self.prefetch(entries);
        let mut bytes = 0;
        for entry in entries {
            let Entry { index, term, .. } = *entry;
            let mut output = Output::new(index > self.shown);
            let answer = self.apply_entry(entry, &mut output)?;
            if let Some(
                Answer::Written { response, .. }
                | Answer::WriteResult(WriteResult::Applied { response, .. }),
            ) = &answer
            {
                bytes += response.len() as u64;
            }
            applied.push(AppliedEntry { index, term, answer, digest: self.digest });
            let shown = output.into_lines();
            if !shown.is_empty() {
                self.suppress_output_until(index);
                lines.push((index, shown));
            }
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(())
    }

    /// Lets a state machine with files start the disk reads for the commands in `entries`.
    fn prefetch(&self, entries: &[Entry]) {
        if entries.is_empty() || self.persistence() != Persistence::Files {
            return;
        }
        let command = |entry: &Entry| match Payload::decode(entry.kind, &entry.payload) {
            Ok(Payload::Command { bytes, .. }) => Some(bytes),
            // Applying an invalid entry reports the error.
            Ok(_) | Err(_) => None,
        };
        self.apply.prefetch(&mut entries.iter().filter_map(command));
    }

    /// Applies the next log entry. Returns the response to the request that proposed it, if there
    /// is one.
    ///
    /// # Errors
    /// Returns the reason why the entry cannot be applied. The caller must not skip the entry.
    pub fn apply_entry(
        &mut self,
        entry: &Entry,
        output: &mut Output,
    ) -> Result<Option<Answer>, Halt> {
        let at = LogId { term: entry.term, index: entry.index };
        let payload = Payload::decode(entry.kind, &entry.payload);
        let payload = payload.map_err(|what| Halt::for_unknown_entry(at, &what))?;
        self.note_entry_for_backup(at, &payload);
        let answer = match payload {
            Payload::Noop => None,
            Payload::Command { position, time, user, key, bytes } => {
                let EntryTime { cluster_ms, date_ms } = time;
                self.advance_time(cluster_ms);
                let time_ms = self.time;
                let apply = |machine: &mut Self| {
                    // The permissions may have changed since the leader admitted the command.
                    if let Err(why) = machine.permits_now(user, &bytes) {
                        return Ok(Err(why));
                    }
                    let entry =
                        state_machine::Entry { id: at, time_ms, date_ms, command: bytes, output };
                    machine.apply_command(entry).map(Ok)
                };
                let key = key.map(|key| (user, key));
                match position.session {
                    // The leader has proposed the command itself, or it is harmless to repeat.
                    0 => Some(match apply(self)? {
                        Ok(response) => Answer::Written { at, response },
                        Err(reason) => Rejection::not_applied(reason).into(),
                    }),
                    _ => Some(self.apply_once(at, position, key, apply)?),
                }
            }
            Payload::RejectedCommand { position, time, user, key, reason } => {
                self.advance_time(time.cluster_ms);
                let reject = |_: &mut Self| Ok(Err(reason));
                Some(self.apply_once(at, position, Some((user, key)), reject)?)
            }
            Payload::Admin { position, time, user, command } => {
                self.apply_admin_command(at, time, position, user, command)?
            }
            Payload::Time(time) => {
                self.apply_time(at, time, output)?;
                None
            }
            Payload::Register { one_shot, owner } => {
                let session = self.sessions.register(at.index, one_shot);
                self.sessions.set_owner(session, owner);
                Some(Answer::Registered { session })
            }
            Payload::EndSession { session } => {
                self.sessions.end(session);
                Some(Answer::SessionEnded)
            }
            Payload::Withdraw(request) => Some(match self.sessions.withdraw(at, request) {
                Ok(write_result) => Answer::WriteResult(write_result),
                Err(what) => Rejection::not_applied(Reason::Invalid(what.into())).into(),
            }),
            Payload::Membership(membership) => {
                self.apply_membership(at.index, *membership, output);
                None
            }
            Payload::MemberData(members) => {
                self.apply_member_data(members);
                None
            }
            Payload::Backup { change, time_ms } => {
                self.apply_backup_change(at, *change, time_ms);
                None
            }
            Payload::Verification(result) => Some(self.apply_verification(at.index, result)),
            Payload::Format(change) => Some(self.apply_format(at, change)?),
        };

        self.digest = digest::extend(self.digest, entry);
        self.applied = entry.index;
        Ok(answer)
    }

    /// Passes a command to the state machine, and returns the encoded response.
    fn apply_command(&mut self, entry: state_machine::Entry<'_, Bytes>) -> Result<Bytes, Halt> {
        let at = entry.id;
        let revision = self.backup.id().map(|_| self.apply.revision());
        let response = self.apply.apply(entry).map_err(|why| match why {
            NotApplied::Unknown(error) => {
                Halt::for_unknown_entry(at, &format!("a command ({error})"))
            }
            NotApplied::Failed(error) => Halt::for_error(at, error),
        })?;
        // A restore looks for a revision, so no backup may have two states with the same one.
        if revision.is_some_and(|before| self.apply.revision() < before) {
            Arc::make_mut(&mut self.backup).end_backup(self.time);
        }
        Ok(response)
    }

    /// Applies the result of a state hash comparison. The replica acts on the returned result after
    /// the job.
    fn apply_verification(&mut self, index: Index, result: Box<Verification>) -> Answer {
        if result.members.iter().any(|member| member.verdict == Verdict::HashMismatch) {
            self.hash_mismatch_at = index;
        }
        Answer::Verified(result)
    }

    /// Applies a change of the cluster's format version.
    fn apply_format(&mut self, at: LogId, change: FormatChange) -> Result<Answer, Halt> {
        let FormatChange { version, program } = change;
        if version > self.newest_format {
            let what = format!("a change to format version {version} by raft {program}");
            return Err(Halt::for_unknown_entry(at, &what));
        }
        self.format = self.format.max(version);
        Ok(Answer::UpgradeFinished { format: self.format })
    }

    /// Advances the cluster time to that of an entry, and removes the idempotency keys that have
    /// expired by then.
    pub(super) fn advance_time(&mut self, cluster_ms: u64) {
        self.time = self.time.max(cluster_ms);
        self.sessions.keys.expire(self.time);
    }

    /// Applies an entry that contains only a timestamp, and wakes the state machine.
    fn apply_time(&mut self, at: LogId, time: EntryTime, output: &mut Output) -> Result<(), Halt> {
        if let Some(amount) = self.pending_bump.take() {
            self.apply.bump_revision(amount);
        }
        self.advance_time(time.cluster_ms);
        let entry = state_machine::Entry {
            id: at,
            time_ms: self.time,
            date_ms: time.date_ms,
            command: (),
            output,
        };
        self.apply.wake(entry).map_err(|error| Halt::for_error(at, error))
    }

    /// Calls `apply` if the client's request is new, and stores the response in the session. For
    /// any other request, returns the stored response or a rejection.
    ///
    /// A request with an idempotency key is new only if its user has not used that key before.
    /// `apply` can reject the request with its inner error, for example if the user lacks
    /// permission.
    pub(super) fn apply_once(
        &mut self,
        at: LogId,
        position: SessionPosition,
        key: Option<(UserId, CommandKey)>,
        apply: impl FnOnce(&mut Self) -> Result<Result<Bytes, Reason>, Halt>,
    ) -> Result<Answer, Halt> {
        let SessionPosition { session, sequence, lowest_unacknowledged } = position;
        let admission =
            self.sessions.begin_write(at.index, session, sequence, lowest_unacknowledged);
        let apply = |machine: &mut Self| match key {
            Some((user, key)) => machine.apply_once_for_key(at, user, key, apply),
            None => Ok(apply(machine)?.map(|response| (at, response))),
        };
        Ok(match admission {
            Admission::Fresh => match apply(self)? {
                Ok((at, response)) => {
                    self.sessions.record_answer(session, sequence, at, stored_response(&response));
                    Answer::Written { at, response }
                }
                Err(reason) => {
                    // Make the rejection final. A later copy of the request must not be applied,
                    // even if the user has been granted the permission by then.
                    let _withdrawn = self.sessions.withdraw(at, RequestName { session, sequence });
                    Rejection::not_applied(reason).into()
                }
            },
            Admission::Duplicate { at, response } => Answer::Written { at, response },
            // This attempt is not applied. Whether an earlier attempt was applied is unknown,
            // because the session no longer exists.
            Admission::Expired => Rejection::not_applied(Reason::SessionExpired { session }).into(),
            Admission::Forgotten => {
                Rejection::unknown(Reason::AnswerForgotten { session, sequence }).into()
            }
            Admission::Withdrawn { at } => {
                Rejection::not_applied(Reason::Withdrawn { at: at.index }).into()
            }
            Admission::Invalid(what) => Rejection::not_applied(Reason::Invalid(what.into())).into(),
        })
    }

    /// Records an applied configuration. Prints a line if the configuration completes a change that
    /// added, removed or replaced a member.
    fn apply_membership(&mut self, index: Index, membership: Membership, output: &mut Output) {
        // Later configurations repeat the last outcome, so make sure to print it only once.
        if let Some((request, outcome)) = membership.outcomes.last()
            && self.last_change != Some(*request)
        {
            self.last_change = Some(*request);
            show_change(outcome, output);
        }

        if !membership.is_joint() {
            Arc::make_mut(&mut self.member_data)
                .retain(|id, _| membership.members.contains_key(id));
            self.final_membership = (index, Arc::new(membership));
        }
    }
}

/// Prints a line if a membership change has added, removed or replaced a member.
fn show_change(outcome: &ChangeOutcome, output: &mut Output) {
    let text = match outcome {
        ChangeOutcome::Added { address, .. } | ChangeOutcome::Replaced { address, .. } => {
            format!("Added new peer {address}")
        }
        ChangeOutcome::Removed { address, .. } => format!("Removed peer {address}"),
        ChangeOutcome::Undone { .. }
        | ChangeOutcome::Demoted { .. }
        | ChangeOutcome::Updated { .. } => return,
    };
    output.show(|| Show::Text(text.into()));
}
