//! The effect of each [`Step`] on the store.

use std::{io, mem};

use bytes::Bytes;

use super::{Phase, Reimport, Standby, Step, UNKNOWN_TTL_MS};
use crate::command::codec::put_piece;
use crate::command::split_byte_string;
use crate::lsm::Spool;
use crate::mvcc::Rejection;
use crate::retention::RevisionTimes;
use crate::{Answer, LeaseTtl, MapImport, Record, Refusal, Store};

/// Appends a record to the bytes that steps carry in pieces.
pub fn stage_record(to: &mut Vec<u8>, record: &Record) {
    put_piece(to, record.as_bytes());
}

/// Calls `visit` for each staged record.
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
        // The next piece continues a record that is cut off.
        buffer.drain(..buffer.len() - rest.len());
        Ok(())
    })?;
    if buffer.is_empty() { Ok(()) } else { Err(malformed()) }
}

impl Store {
    /// Returns the state of this standby, or of the one that this store was.
    #[must_use]
    pub const fn standby(&self) -> Option<&Standby> {
        self.standby.as_ref()
    }

    /// Returns `true` if the store is a standby, or [is about to become one](crate::Limits::has_source).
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

    /// Returns [`Standby::replaced_revisions`]. When this changes, all revisions get a new meaning.
    #[must_use]
    pub fn replaced_revisions(&self) -> u64 {
        self.standby.as_ref().map_or(0, |standby| standby.replaced_revisions)
    }

    /// Unlike [`Self::is_standby`], this is the same on all members.
    pub(crate) fn is_following(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.phase != Phase::Promoted)
    }

    pub(crate) fn is_new_standby(&self) -> bool {
        self.limits.has_source && self.is_unused()
    }

    fn is_unused(&self) -> bool {
        self.standby.is_none() && self.revision() == 1 && self.map.leases.is_empty()
    }

    /// Applies a step at this cluster time and date.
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
            // The reimport has ended, so drop the records that were staged for it.
            self.take_staged(&mut standby, 0, Bytes::new());
        }

        self.standby = Some(standby.clone());
        Ok(Answer::Standby(Some(Box::new(standby))))
    }

    /// Carries out a step that the state allows.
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
            Step::Compact(revision) => _ = self.compact(revision)?,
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
                // Clients may have seen revisions of the source that the copy lacks.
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

    pub(crate) fn promote(&mut self, standby: &mut Standby) {
        self.map.restart_leases(standby.time_ms, UNKNOWN_TTL_MS);
        standby.phase = Phase::Promoted;
        self.staged = Spool::default();
        standby.reimport = Reimport::No;
    }

    /// Returns the staged bytes that a step continues, with its own. Any others are dropped.
    fn take_staged(&mut self, standby: &mut Standby, after: u64, bytes: Bytes) -> Spool {
        let earlier = mem::take(&mut self.staged);
        let mut staged = if after == 0 { Spool::default() } else { earlier };
        staged.push(bytes);
        standby.piece = standby.piece.wrapping_add(1);
        staged
    }

    /// Makes the staged revisions visible. Those before one that does not fit stay in the map.
    fn publish(&mut self, standby: &mut Standby, staged: &Spool) -> io::Result<()> {
        let copied = Rejection::separate(self.copy_new_revisions(staged))?;
        standby.record_copied_revision(self.revision());
        if let Err(why) = copied {
            standby.diverge(why);
        }
        Ok(())
    }

    /// Adds the revisions that the map lacks. An earlier leader may have sent some of them already.
    fn copy_new_revisions(&mut self, staged: &Spool) -> io::Result<()> {
        let known = self.revision();
        let mut records = Vec::new();
        visit_records(staged, |record| {
            if record.mod_revision() > known {
                records.push(record);
            }
            Ok(())
        })?;
        let mut revisions = records.chunk_by(|one, next| one.mod_revision() == next.mod_revision());
        revisions.try_for_each(|revision| self.map.copy_revision(revision))
    }

    /// Replaces the map by a snapshot, in the first import or in one that an operator has asked for.
    fn import(
        &mut self,
        standby: &mut Standby,
        staged: &Spool,
        source: u64,
        compacted: u64,
    ) -> io::Result<()> {
        // The permission is for one attempt, even if that fails.
        standby.reimport = Reimport::No;

        let new = match Rejection::separate(self.read_import(staged, compacted))? {
            Ok(new) => new,
            Err(why) => {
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

    /// Builds the map of a snapshot.
    fn read_import(&self, staged: &Spool, compacted: u64) -> io::Result<Self> {
        let mut import = MapImport::new(compacted, true, u64::MAX)?;
        if self.map.has_files() {
            import = import.with_sequence(self.map.dir(), &self.storage, self.index.0 + 1);
        }
        visit_records(staged, |record| import.add_copy(record))?;
        import.finish()
    }
}
