//! Applies each [`Step`] to the store of a standby (a read-only copy of another cluster, its
//! source). `state.rs` decides whether a step is allowed.

use std::{io, mem};

use bytes::Bytes;

use super::{Phase, Reimport, Standby, Step, UNKNOWN_TTL_MS};
use crate::command::codec::put_piece;
use crate::command::split_byte_string;
use crate::lsm::Spool;
use crate::mvcc::Rejection;
use crate::retention::RevisionTimes;
use crate::{Answer, LeaseTtl, MapImport, Record, Refusal, Store};

/// Appends a record to the byte stream of an upload, which is then split across steps.
pub fn stage_record(to: &mut Vec<u8>, record: &Record) {
    put_piece(to, record.as_bytes());
}

/// Reassembles the records from the staged pieces, and calls `visit` for each record.
fn visit_records(
    staged: &Spool,
    mut visit: impl FnMut(Record) -> io::Result<()>,
) -> io::Result<()> {
    let malformed = || Rejection::error(io::ErrorKind::InvalidData, "a record is malformed");
    let mut buffer = Vec::new();
    staged.visit(|piece| {
        buffer.extend_from_slice(piece);
        let mut rest = &*buffer;
        while let Some((record, after)) = split_byte_string(rest) {
            visit(Record::from_bytes(record).ok_or_else(malformed)?)?;
            rest = after;
        }
        // Keep an incomplete record in the buffer, because it continues in the next piece.
        buffer.drain(..buffer.len() - rest.len());
        Ok(())
    })?;
    if buffer.is_empty() { Ok(()) } else { Err(malformed()) }
}

impl Store {
    /// Returns the standby state, which is kept after a promotion. Returns `None` if the store has
    /// never been a standby.
    #[must_use]
    pub const fn standby(&self) -> Option<&Standby> {
        self.standby.as_ref()
    }

    /// Returns `true` if the store is a standby or [is about to become
    /// one](crate::Limits::has_source).
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.is_following() || self.is_new_standby()
    }

    /// Returns `true` if the store is a standby that has no data yet.
    #[must_use]
    pub fn awaits_import(&self) -> bool {
        self.is_new_standby()
            || self.standby.as_ref().is_some_and(|it| it.phase == Phase::Importing)
    }

    /// Returns [`Standby::replaced_revisions`]. When this value changes, a reimport has replaced
    /// the data, so earlier revision numbers no longer refer to the same contents.
    #[must_use]
    pub fn replaced_revisions(&self) -> u64 {
        self.standby.as_ref().map_or(0, |standby| standby.replaced_revisions)
    }

    /// Returns `true` if the store is a standby that has not been promoted. Unlike
    /// [`Self::is_standby`], this depends only on replicated state, so it is the same on all
    /// members.
    pub(crate) fn is_following(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.phase != Phase::Promoted)
    }

    /// Returns `true` if this member has a source configured and the store is still empty, so the
    /// leader is about to turn it into a standby.
    pub(crate) fn is_new_standby(&self) -> bool {
        self.limits.has_source && self.is_unused()
    }

    fn is_unused(&self) -> bool {
        self.standby.is_none() && self.revision() == 1 && self.map.leases.is_empty()
    }

    /// Applies a step whose log entry has this cluster time and wall-clock date. Rejects the step
    /// if the current state does not allow it.
    pub(crate) fn apply_step(
        &mut self,
        step: Step,
        time_ms: u64,
        date_ms: u64,
    ) -> io::Result<Answer> {
        let has_unknown_lease = || self.map.leases.iter().any(|(_, lease)| lease.ttl_ms == 0);
        let mut standby = match &self.standby {
            None if step == Step::Begin && self.is_unused() => Standby::new(date_ms),
            Some(standby) if standby.allows(&step, has_unknown_lease) => standby.clone(),
            _ => return Ok(Answer::Refused(Refusal::StaleStep)),
        };
        standby.time_ms = time_ms;

        let was_replacing = standby.reimport == Reimport::Running;
        self.run_step(&mut standby, step, date_ms)?;
        if was_replacing && standby.reimport != Reimport::Running {
            // The reimport has finished or was canceled, so drop the records that were staged for
            // it.
            self.take_staged(&mut standby, 0, Bytes::new());
        }

        self.standby = Some(standby.clone());
        Ok(Answer::Standby(Some(Box::new(standby))))
    }

    /// Executes a step that the current state allows.
    fn run_step(&mut self, standby: &mut Standby, step: Step, date_ms: u64) -> io::Result<()> {
        match step {
            Step::Begin | Step::NoOp => {}
            Step::Seen { revision, date_ms } => standby.record_source_revision(revision, date_ms),
            Step::Stage { after, bytes } => {
                if after == 0 {
                    standby.begin_upload(date_ms);
                }
                self.staged = self.take_staged(standby, after, bytes);
                if let Some(dir) = self.map.dir() {
                    self.staged.limit_memory(&dir, &self.storage)?;
                }
            }
            Step::Publish { after, bytes } => {
                let staged = self.take_staged(standby, after, bytes);
                self.publish(standby, &staged)?;
            }
            Step::Import { after, source, compacted, bytes } => {
                let staged = self.take_staged(standby, after, bytes);
                self.import(standby, &staged, source, compacted)?;
            }
            Step::Compact(revision) => {
                self.compact(revision)?;
            }
            Step::Leases { ttls_ms, .. } => {
                for LeaseTtl { id, ttl_ms } in ttls_ms {
                    self.map.copy_lease(id, ttl_ms);
                }
            }
            Step::Users(version) => standby.users = Some(version),
            Step::InvalidateUsers => standby.users = None,
            Step::Problem(why) => {
                standby.problem = why;
                standby.reimport = Reimport::No;
            }
            Step::Diverged(why) => standby.diverge(why),
            Step::Fence { epoch } => standby.begin_fencing(epoch),
            Step::Stop { revision, addresses, .. } => standby.begin_stopping(revision, addresses),
            Step::Hold { address, .. } => standby.mark_address_held(&address),
            Step::Promote { .. } => self.promote(standby),
            Step::PromoteAlone => {
                // Clients may have seen revisions of the source that the standby lacks. Jump ahead,
                // so that those revision numbers are not reused.
                self.map.bump_revision(date_ms);
                self.promote(standby);
            }
            Step::Abort { .. } => standby.abort(),
            Step::Lifted { .. } => standby.may_be_fenced = false,
            Step::Reimport { .. } => {
                standby.abort();
                standby.reimport = Reimport::Requested { date_ms };
            }
        }
        Ok(())
    }

    /// Makes the store writable, and restarts every lease with its full TTL.
    pub(crate) fn promote(&mut self, standby: &mut Standby) {
        self.map.restart_leases(standby.time_ms, UNKNOWN_TTL_MS);
        standby.phase = Phase::Promoted;
        self.staged = Spool::default();
        standby.reimport = Reimport::No;
    }

    /// Removes the current upload from the store, and returns it with `bytes` appended. If `after`
    /// is 0, the step starts a new upload, and anything staged earlier is dropped.
    fn take_staged(&mut self, standby: &mut Standby, after: u64, bytes: Bytes) -> Spool {
        let earlier = mem::take(&mut self.staged);
        let mut staged = if after == 0 { Spool::default() } else { earlier };
        staged.push(bytes);
        standby.piece = standby.piece.wrapping_add(1);
        staged
    }

    /// Makes the staged revisions visible to readers.
    ///
    /// If a revision does not fit the existing data, the standby is marked as diverged. The
    /// revisions before the invalid one stay in the store.
    fn publish(&mut self, standby: &mut Standby, staged: &Spool) -> io::Result<()> {
        let copied = Rejection::separate(self.copy_new_revisions(staged))?;
        standby.record_copied_revision(self.revision());
        if let Err(why) = copied {
            standby.diverge(why);
        }
        Ok(())
    }

    /// Adds the staged revisions that the store does not have yet. An earlier leader may already
    /// have sent some of them.
    fn copy_new_revisions(&mut self, staged: &Spool) -> io::Result<()> {
        let known = self.revision();
        let mut records = Vec::new();
        visit_records(staged, |record| {
            if record.mod_revision() > known {
                records.push(record);
            }
            Ok(())
        })?;
        for revision in records.chunk_by(|a, b| a.mod_revision() == b.mod_revision()) {
            self.map.copy_revision(revision)?;
        }
        Ok(())
    }

    /// Replaces the key-value store with the staged snapshot. This is either the first import or a
    /// reimport that an operator has requested.
    fn import(
        &mut self,
        standby: &mut Standby,
        staged: &Spool,
        source: u64,
        compacted: u64,
    ) -> io::Result<()> {
        // The operator's permission covers one attempt, even if that attempt fails.
        standby.reimport = Reimport::No;

        let new = match Rejection::separate(self.read_import(staged, compacted))? {
            Ok(new) => new,
            Err(why) => {
                // This text becomes replicated state, so all versions must produce the same bytes.
                standby.problem = format!("in its snapshot, {why}");
                return Ok(());
            }
        };
        standby.problem.clear();

        if standby.phase == Phase::Importing {
            standby.phase = Phase::Following;
        } else {
            standby.forget_copy();
            self.revision_times = RevisionTimes::default();
        }
        standby.source = source;
        self.map = new.map;
        standby.record_copied_revision(self.revision());
        Ok(())
    }

    /// Builds a new store from the staged snapshot.
    fn read_import(&self, staged: &Spool, compacted: u64) -> io::Result<Self> {
        let mut import = MapImport::new(compacted, true, u64::MAX)?;
        if self.map.has_files() {
            import = import.with_sequence(self.map.dir(), &self.storage, self.index.0 + 1);
        }
        visit_records(staged, |record| import.add_copy(record))?;
        import.finish()
    }
}
