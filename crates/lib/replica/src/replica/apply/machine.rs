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
use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{ChangeOutcome, Index, LogId, Membership, NodeId, RequestId, Snapshot};
use raftwright_log::{Entry, ListedFile, SnapshotReader, StateFiles};
use raftwright_protocol::format::{FormatChange, describe, has_format_4, has_format_5};
use raftwright_protocol::keyring::KEYRING;
use raftwright_protocol::member_data::decode_member_data;
use raftwright_protocol::payload::{CommandKey, EntryTime, Payload};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::verification::{Verdict, Verification};
use raftwright_protocol::wire::{decode_membership, decode_users};
use raftwright_protocol::{
    Answer, CANNOT_REPAIR_ADVICE, CertificateName, Reason, Rejection, RequestName, UserId,
    WriteResult,
};

use crate::replica::apply::bump::{Bump, PendingBump};
use crate::replica::apply::jobs::{AppliedEntry, Halt};
use crate::replica::apply::summary::{FileSpace, Summary};
use crate::replica::repair::digest;
use crate::replica::snapshot::frozen_state::{FrozenState, decode_replica_state, invalid_data};
use crate::sessions::{Admission, Sessions};
use crate::state_machine;
use crate::state_machine::{
    ApplyContext, DynStateMachine, FileNeeds, FileWork, MachineStatus, NotAdmitted, NotApplied,
    Output, Persistence, Show, stored_response,
};
use crate::users::Users;

/// The application's state machine together with the rest of the replicated state, such as the
/// client sessions and the applied index.
#[derive(derive_more::Debug, derive_more::Deref)]
#[debug("Machine {{ applied: {:?}, .. }}", summary.applied)]
pub struct Machine {
    /// The values that stay available while a job has this machine.
    #[deref]
    pub(crate) summary: Summary,
    /// The application's state machine.
    pub(crate) apply: Box<dyn DynStateMachine>,
    pub(crate) sessions: Sessions,
    /// Request ID of the last finished membership change.
    last_change: Option<RequestId>,
    /// Size in bytes of the snapshot file that this state was restored from.
    pub(crate) base_bytes: u64,
    /// Names of the files that this snapshot lists.
    base_files: Vec<u64>,
    /// The snapshot file, if the database has yet to be restored from it.
    pub(crate) unloaded: Option<SnapshotReader>,
    /// A divergence that was detected before the last restart. If set, the replica starts without
    /// serving requests.
    pub(crate) divergence: Option<crate::replica::Divergence>,
    /// The last applied entry and its configuration. Set only while the machine is carried over a
    /// restart of the member within the same process.
    pub(crate) position: Option<Snapshot>,
    /// Whether [`StoreHooks::reclaim`](crate::StoreHooks::reclaim) has work left. If so, another
    /// job is due.
    pub(crate) has_maintenance_work: bool,
    /// Whether the state machine's files wanted a checkpoint at the end of the last job.
    pub(crate) wants_checkpoint: bool,
    /// Background work on the files that has not been started yet.
    pub(crate) file_work: Option<Arc<dyn FileWork>>,
}

impl Machine {
    /// Creates a machine that has applied no entries. Output lines of entries up to `shown` are not
    /// printed again.
    #[must_use]
    pub fn new(apply: Box<dyn DynStateMachine>, shown: Index, initial_members: Membership) -> Self {
        let summary = Summary::new(apply.machine_type(), shown, Arc::new(initial_members));
        Self::with_summary(apply, summary)
    }

    pub(crate) fn with_summary(apply: Box<dyn DynStateMachine>, summary: Summary) -> Self {
        let (clients, one_shots) = summary.session_limits;
        let mut machine = Self {
            sessions: Sessions::with_limits(clients, one_shots),
            summary,
            apply,
            last_change: None,
            base_bytes: 0,
            base_files: Vec::new(),
            unloaded: None,
            divergence: None,
            position: None,
            has_maintenance_work: false,
            wants_checkpoint: false,
            file_work: None,
        };
        machine.offer_files();
        machine
    }

    /// Sets the storage for the state machine's files.
    pub fn set_files(&mut self, files: StateFiles) {
        self.summary.files = Some(files);
        self.offer_files();
    }

    /// Passes the file storage to the state machine, if it keeps its state in files.
    fn offer_files(&mut self) {
        if let Some(files) = &self.summary.files
            && self.persistence() == Persistence::Files
        {
            self.apply.use_files(files.clone());
        }
    }

    /// Forgets the corruption of the files that this state does not use.
    pub(crate) fn forget_corruption_of_other_files(&self) {
        if let Some(files) = &self.files {
            files.forget_corruption_except(&self.base_files);
        }
    }

    /// Limits this machine to format versions up to `newest_format`.
    #[must_use]
    pub const fn with_newest_format(mut self, newest_format: u32) -> Self {
        self.summary.newest_format = newest_format;
        self
    }

    /// Replaces the table of client sessions. All replicas must use the same table.
    #[must_use]
    pub fn with_sessions(mut self, sessions: Sessions) -> Self {
        self.summary.session_limits = sessions.limits();
        Self { sessions, ..self }
    }

    /// Returns the table of client sessions.
    #[must_use]
    pub const fn sessions(&self) -> &Sessions {
        &self.sessions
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
        let MachineStatus { has_maintenance_work, version, leases, file_needs } =
            self.apply.refresh(self.applied);
        let FileNeeds {
            wants_checkpoint,
            reserved_bytes,
            reclaimable_bytes,
            expendable_bytes,
            work,
        } = file_needs;
        self.has_maintenance_work = has_maintenance_work;
        self.wants_checkpoint = wants_checkpoint;
        self.file_work = work;
        self.summary.file_space = FileSpace { reserved_bytes, reclaimable_bytes, expendable_bytes };
        self.summary.version = version;
        self.summary.leases = leases;
        (self.summary.revision, self.summary.next_wake) = self.apply.revision_and_wake();
        self.summary.was_full = self.is_full();
        self.measure_usage();
    }

    /// Updates the statistics in the summary.
    pub(crate) fn measure_usage(&mut self) {
        if let Some((usage, problem, file_stats)) = self.apply.statistics() {
            self.summary.last_usage = usage.into();
            self.summary.last_problem = problem.map(Box::new);
            self.summary.file_stats = file_stats;
        }
        self.summary.last_key_bytes = self.sessions.keys.bytes();
    }

    pub(crate) fn has_changes(&self, query: &Bytes, since: u64) -> bool {
        self.version > since && self.apply.has_changes(query, since)
    }

    /// Asks the state machine whether it admits a command. `ahead` is the size in bytes of the
    /// entries that are admitted but not applied yet. Updates `was_full` if the command is rejected
    /// for lack of space. `cannot_repair` makes the rejection for a corrupt file final.
    ///
    /// Returns the command's [copied bytes](crate::StoreHooks::admit).
    pub(crate) fn admit(
        &mut self,
        command: &Bytes,
        ahead: u64,
        cannot_repair: bool,
    ) -> Result<u64, Reason> {
        let admitted = self.apply.admit(command, self.commands_version(), ahead);
        admitted.map_err(|why| match why {
            NotAdmitted::Full(what) => {
                self.summary.was_full = self.is_full();
                Reason::Full { what }
            }
            NotAdmitted::Unreadable(what) if cannot_repair => {
                Reason::Invalid(format!("{what}; {CANNOT_REPAIR_ADVICE}"))
            }
            NotAdmitted::Undecided(what) | NotAdmitted::Unreadable(what) => Reason::Busy { what },
            NotAdmitted::Invalid(what) => Reason::Invalid(what),
        })
    }

    pub(crate) fn is_full(&self) -> bool {
        self.apply.is_full().unwrap_or(self.was_full)
    }

    /// Suppresses the output lines of log entries up to this index.
    pub(crate) fn suppress_output_until(&mut self, shown: Index) {
        self.summary.shown = self.shown.max(shown);
    }

    /// Publishes this state and its users as the ones that the application reads.
    pub(crate) fn make_current(&self) {
        let is_hidden = self.pending_bump.is_some() || self.is_blocked();
        self.apply.publish(&self.users, self.last_command, is_hidden);
    }

    /// Copies the current state for a snapshot. `position` is the last applied entry with the
    /// configuration at that entry.
    pub(crate) fn freeze(&self, position: Snapshot) -> io::Result<FrozenState> {
        Ok(self.freeze_with(position, self.apply.checkpoint()?))
    }

    /// Like [`Self::freeze`], but for a copy that is only hashed and never written.
    pub(crate) fn freeze_for_hash(&self, position: Snapshot) -> io::Result<FrozenState> {
        Ok(self.freeze_with(position, self.apply.snapshot()?))
    }

    /// Like [`Self::freeze_for_hash`], but hashes the state machine's data now if that spares a copy.
    pub(crate) fn hash_in_place(&self, position: Snapshot) -> io::Result<FrozenState> {
        let hashed = has_format_5(self.format).then(|| self.apply.digest().transpose()).flatten();
        if hashed.is_none() {
            return self.freeze_for_hash(position);
        }
        Ok(FrozenState { hashed, ..self.freeze_with(position, Box::new(Bytes::new())) })
    }

    /// Like [`Self::freeze`], but uses `state` as the state machine's data.
    pub(crate) fn freeze_with(
        &self,
        position: Snapshot,
        state: Box<dyn state_machine::Snapshot>,
    ) -> FrozenState {
        FrozenState {
            position,
            state_machine: self.name(),
            state,
            hashed: None,
            last_command: self.last_command.max(self.format_4_at),
            sessions: self.sessions.clone(),
            last_change: self.last_change,
            final_membership: self.final_membership.clone(),
            format: self.format,
            digest: self.digest,
            responses: self.responses,
            release: self.release,
            time: self.time,
            pending_bump: self.pending_bump,
            backup: Arc::clone(&self.backup),
            changed_at: self.changed_at,
            hash_mismatch_at: self.hash_mismatch_at,
            disputed_at: self.disputed_at,
            computed_by: self.computed_by,
            date_ms: self.date_ms,
            users: Arc::clone(&self.users),
            member_data: Arc::clone(&self.member_data),
            supersedes: None,
        }
    }

    /// Copies the state as the first snapshot of a new cluster.
    ///
    /// The old membership history is dropped, and `initial_members` becomes the configuration at
    /// index 0. Sessions are kept, so a client that retries a request gets the same response as
    /// before. The bump comes from [`Self::bump_of_new_cluster`].
    ///
    /// # Errors
    /// Returns an error if the state machine cannot be copied.
    pub fn freeze_for_new_cluster(
        &self,
        at: LogId,
        initial_members: Membership,
        Bump { amount, grows_since_ms }: Bump,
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
            // An older release must not run the new cluster. It could bump other counters.
            format: self.newest_format,
            digest: 0,
            responses: 0,
            pending_bump: (amount > 0)
                .then_some(PendingBump { fixed: Some(amount), grows_since_ms }),
            // The operator has chosen this state, and all members start with it.
            disputed_at: None,
            computed_by: None,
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
            let (theirs, ours) = (describe(own.format), describe(self.newest_format));
            let what = format!(
                "the snapshot has {theirs}, but this binary supports at most {ours}; use a newer \
                 binary"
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

        self.summary.applied = at.index;
        self.summary.last_command = own.last_command.map_or(at.index, Index);
        self.summary.changed_at = Index(own.changed_at);
        // The entries that the snapshot covers are never applied here, so they print nothing.
        self.suppress_output_until(at.index);
        self.last_change = last_change;
        self.summary.final_membership = (final_membership_index, Arc::new(final_membership));
        self.summary.format = own.format;
        self.summary.digest = own.digest;
        self.summary.responses = own.responses;
        self.summary.restored_release = own.release;
        self.summary.time = own.time;
        self.summary.users = Arc::new(Users::new(users));
        let bump = PendingBump { fixed: own.bump, grows_since_ms: own.bump_grows_since_ms };
        self.summary.pending_bump = own.awaits_bump.then_some(bump);
        self.summary.backup = Arc::new(own.backup.unwrap_or_default());
        self.summary.hash_mismatch_at = Index(own.hash_mismatch_at);
        self.summary.disputed_at = own.disputed_at.map(Index);
        self.summary.computed_by = own.computed_by.map(NodeId);
        self.summary.date_ms = own.date_ms;
        self.summary.member_data = Arc::new(member_data);
        self.summary.base =
            Some(Snapshot { at, membership_index, membership: Arc::new(membership) });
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
    pub(crate) fn apply_entries(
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
            let (digest, commands_version) = (self.digest(), self.commands_version());
            applied.push(AppliedEntry { index, term, answer, digest, commands_version });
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
        // A cluster's first entry sets its version, so that entry itself still has version 0.
        let (version, oldest) = (self.commands_version(), self.machine_type.oldest_version());
        if version < oldest && !matches!(payload, Payload::Format(_)) {
            return Err(Halt::for_old_entry(at, version, oldest));
        }
        self.note_entry_for_backup(at, &payload);
        let answer = match payload {
            Payload::Noop => None,
            Payload::Command { position, time, user, address, certificate, key, bytes } => {
                self.advance_time(time.cluster_ms);
                self.summary.date_ms = time.date_ms;
                let entry = self.entry(at, time, bytes);
                let mut apply = |machine: &mut Self| {
                    machine.apply_command(&entry, user, address, certificate.as_ref(), output)
                };
                Some(match position {
                    Some(position) => {
                        self.apply_once(at, position, key.map(|key| (user, key)), apply)?
                    }
                    // The leader has proposed the command itself, or it is harmless to repeat.
                    None => match apply(self)? {
                        Ok(response) => Answer::Written { at, response },
                        Err(reason) => Rejection::not_applied(reason).into(),
                    },
                })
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
                self.apply_time(at, time)?;
                None
            }
            Payload::Bump { time, amount, follows_loss } => {
                self.apply_bump(amount, follows_loss);
                self.apply_time(at, time)?;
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

        self.summary.digest = digest::extend(self.digest, entry);
        self.summary.applied = entry.index;
        Ok(answer)
    }

    /// Returns what the state machine sees of the entry `at`.
    fn entry<C>(&self, at: LogId, time: EntryTime, command: C) -> state_machine::Entry<C> {
        let (time_ms, version) = (self.time, self.commands_version());
        state_machine::Entry { id: at, time_ms, date_ms: time.date_ms, version, command }
    }

    /// Passes a command to the state machine, and returns the encoded response. The inner error says
    /// that the user lacks permission.
    fn apply_command(
        &mut self,
        entry: &state_machine::Entry,
        user: UserId,
        address: Option<IpAddr>,
        certificate: Option<&CertificateName>,
        output: &mut Output,
    ) -> Result<Result<Bytes, Reason>, Halt> {
        let at = entry.id;
        let revision = self.backup.id().map(|_| self.revision());
        let Summary { users, last_command: previous, format, responses, .. } = &mut self.summary;
        let (previous, responses) = (*previous, has_format_5(*format).then_some(responses));
        let context =
            ApplyContext { user, address, certificate, users, previous, responses, output };
        let response = match self.apply.apply(entry, context) {
            Ok(response) => response,
            Err(NotApplied::Denied(reason)) => return Ok(Err(reason)),
            Err(NotApplied::Unknown(error)) => {
                return Err(Halt::for_unknown_entry(at, &format!("a command ({error})")));
            }
            Err(NotApplied::Failed(error)) => return Err(Halt::for_error(at, error)),
        };
        self.summary.last_command = at.index;
        // A restore looks for a revision, so no backup may have two states with the same one.
        if revision.is_some_and(|before| self.revision() < before) {
            let time = self.time;
            Arc::make_mut(&mut self.summary.backup).end_backup(time);
        }
        Ok(Ok(response))
    }

    /// Returns the current revision, which is ahead of the summary's during a job.
    pub(crate) fn revision(&self) -> u64 {
        self.apply.revision_and_wake().0
    }

    /// Applies the result of a state hash comparison. The replica acts on the returned result after
    /// the job.
    fn apply_verification(&mut self, index: Index, result: Box<Verification>) -> Answer {
        if result.has(Verdict::HashMismatch) {
            self.summary.hash_mismatch_at = index;
        }
        if result.has(Verdict::Differs) {
            self.summary.disputed_at = Some(result.index);
        } else if !result.is_inconclusive {
            self.summary.disputed_at = None;
        }
        Answer::Verified(result)
    }

    /// Applies a change of the cluster's format version.
    fn apply_format(&mut self, at: LogId, change: FormatChange) -> Result<Answer, Halt> {
        let FormatChange { version, program } = change;
        if version > self.newest_format {
            let what = format!("a change to {} by raft {program}", describe(version));
            return Err(Halt::for_unknown_entry(at, &what));
        }
        if !has_format_4(self.format) && has_format_4(version) {
            self.summary.format_4_at = at.index;
        }
        if version > self.format && at.index > Index(1) {
            self.summary.upgraded_at = at.index;
        }
        self.summary.format = self.format.max(version);
        Ok(Answer::UpgradeFinished { format: self.format })
    }

    /// Advances the cluster time to that of an entry, and removes the idempotency keys that have
    /// expired by then.
    pub(crate) fn advance_time(&mut self, cluster_ms: u64) {
        self.summary.time = self.time.max(cluster_ms);
        self.sessions.keys.expire(self.summary.time);
    }

    /// Applies an entry that contains only a timestamp, and wakes the state machine.
    fn apply_time(&mut self, at: LogId, time: EntryTime) -> Result<(), Halt> {
        if let Some(bump) = self.summary.pending_bump.take() {
            let amount = bump.amount(self.revision(), time.date_ms);
            self.apply.bump_counters(amount);
        }
        self.advance_time(time.cluster_ms);
        self.summary.date_ms = time.date_ms;
        let entry = self.entry(at, time, ());
        self.apply.wake(entry).map_err(|error| Halt::for_error(at, error))
    }

    /// Calls `apply` if the client's request is new, and stores the response in the session. For
    /// any other request, returns the stored response or a rejection.
    ///
    /// A request with an idempotency key is new only if its user has not used that key before.
    /// `apply` can reject the request with its inner error, for example if the user lacks
    /// permission.
    pub(crate) fn apply_once(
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
            Arc::make_mut(&mut self.summary.member_data)
                .retain(|id, _| *id == KEYRING || membership.members.contains_key(id));
            self.summary.final_membership = (index, Arc::new(membership));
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
    output.show(|| Some(Show::Text(text.into())));
}
