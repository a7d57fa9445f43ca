//! The replicated state of a standby, and the [`Step`]s that it allows.

use bytes::BufMut;

use super::Step;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::refusal::Refusal;

/// What an operator can do about a standby that does not follow a source, because that may have another past.
pub const DIVERGENCE_ADVICE: &str = "The standby keeps its data, which may be the only copy. To serve that, stop the source and \
    run: raft standby cutover --source-lost. Only if the source has the right data, see: raft standby reimport";

/// Time of a lease that was still unknown when the source was lost, in milliseconds.
pub const UNKNOWN_TTL_MS: u64 = 3_600_000;

/// The first epoch is the date times this. So standbys of the same source have different fences.
const EPOCHS_PER_MS: u64 = 1 << 16;

/// Time within which the leader must begin an import that an operator has asked for, in milliseconds.
pub const REQUEST_MS: u64 = 30_000;

/// Silence of the source, and lag, above which the standby reports a problem, in milliseconds.
const SILENCE_MS: u64 = 15_000;
const LAG_MS: u64 = 20_000;

/// Progress of a standby towards its promotion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// It has no data yet.
    #[default]
    Importing,
    /// It has the source's data up to some revision.
    Following,
    /// A cutover has begun. The source may be fenced.
    Fencing,
    /// The source is fenced, and the standby has all of it. The source may have stopped.
    Stopping,
    /// The store is no standby any more. This is final.
    Promoted,
}

/// An operator's permission to replace the copy. It is for one attempt that begins soon: later, the source may have lost
/// its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reimport {
    /// There is none.
    No,
    /// The next upload gets it.
    Requested {
        /// Date of the request.
        date_ms: u64,
    },
    /// The present upload has it.
    Running,
}

/// An address at which the source has served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldAddress {
    /// `HOST:PORT`.
    pub address: String,
    /// A member of the standby has bound it.
    pub is_held: bool,
}

/// State of a standby. Dates are milliseconds since 1970, by the clock of a leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// Progress towards the promotion.
    pub phase: Phase,
    /// Rises when a cutover begins or is aborted. During one, it is the id of its fence.
    pub epoch: u64,
    /// The first epoch.
    pub first_epoch: u64,
    /// Id of the source's cluster; 0 before the first import.
    pub source: u64,
    /// Newest revision that was copied.
    pub revision: u64,
    /// Newest revision that the source is known to have.
    pub source_revision: u64,
    /// Revision at which the source is fenced, from [`Phase::Stopping`] on.
    pub final_revision: u64,
    /// Date at which the source last answered.
    pub seen_ms: u64,
    /// The standby has all changes that the source had acknowledged at this date. Before the first import, it is the
    /// date of the beginning.
    pub complete_ms: u64,
    /// When the standby reaches this revision, its date becomes `complete_ms`. The revision is 0 if there is no
    /// target.
    catch_up_target: Observation,
    /// Cluster time of the last step.
    pub(super) time_ms: u64,
    /// Number of the last step that has staged bytes.
    pub piece: u64,
    /// Version of the source's users and roles that were copied; `None` until a copy is complete.
    pub users: Option<u64>,
    /// Reason why following is interrupted; empty if it is not.
    pub problem: String,
    /// The problem lasts until a new import: the source has lost changes that the standby has.
    pub has_diverged: bool,
    /// The source may have a fence of this standby.
    pub may_be_fenced: bool,
    /// Addresses of the source, in [`Phase::Stopping`].
    pub addresses: Vec<OldAddress>,
    /// Permission to replace the copy.
    pub reimport: Reimport,
    /// Sum of the last revisions of all copies that were replaced with that permission.
    pub replaced_revisions: u64,
}

/// A revision that the source had at a date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Observation {
    revision: u64,
    date_ms: u64,
}

impl Phase {
    const ALL: [Self; 5] =
        [Self::Importing, Self::Following, Self::Fencing, Self::Stopping, Self::Promoted];

    /// Returns the name in lower case.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["importing", "following", "fencing", "stopping", "promoted"][self as usize]
    }
}

impl Standby {
    pub(super) fn new(date_ms: u64) -> Self {
        // JSON's readers and etcd's tools expect a positive number.
        let epoch = date_ms.wrapping_mul(EPOCHS_PER_MS) % (1 << 62) + 1;
        Self {
            phase: Phase::Importing,
            epoch,
            first_epoch: epoch,
            source: 0,
            revision: 1,
            source_revision: 0,
            final_revision: 0,
            seen_ms: 0,
            complete_ms: date_ms,
            catch_up_target: Observation::default(),
            time_ms: 0,
            piece: 0,
            users: None,
            problem: String::new(),
            has_diverged: false,
            may_be_fenced: false,
            addresses: Vec::new(),
            reimport: Reimport::No,
            replaced_revisions: 0,
        }
    }

    /// Returns the time by which the standby is behind at this date, in milliseconds.
    #[must_use]
    pub const fn lag_ms(&self, date_ms: u64) -> u64 {
        date_ms.saturating_sub(self.complete_ms)
    }

    /// Returns the number of revisions that the standby is known to lack.
    #[must_use]
    pub const fn lag_revisions(&self) -> u64 {
        self.source_revision.saturating_sub(self.revision)
    }

    /// Returns the reason why the standby is no recent copy of its source at this date, with the next step.
    #[must_use]
    pub fn diagnose(&self, date_ms: u64) -> Option<String> {
        let silence_ms = date_ms.saturating_sub(self.seen_ms.max(self.complete_ms));
        let is_behind = self.phase != Phase::Importing && self.lag_ms(date_ms) > LAG_MS;
        Some(match self.trouble() {
            _ if self.reimport == Reimport::Running => {
                "the standby imports its source again, and keeps its old copy until that is complete".into()
            }
            Some(why) if self.has_diverged => format!("the standby has stopped following: {why}. {DIVERGENCE_ADVICE}"),
            Some(why) => why.into(),
            None if silence_ms > SILENCE_MS => "the leader does not follow the source; start all servers with --source".into(),
            None if is_behind => {
                "the source answers, but the standby has not caught up; if its lag does not fall, check the speed of the link and of its disks".into()
            }
            None => return None,
        })
    }

    /// Returns the problem that the leader has recorded.
    #[must_use]
    pub fn trouble(&self) -> Option<&str> {
        if self.problem.is_empty() { None } else { Some(&self.problem) }
    }

    /// Returns `true` if the source has made revisions after its final one, which a fence would have prevented.
    pub fn source_has_passed_fence(&self) -> bool {
        self.phase == Phase::Stopping && self.source_revision > self.final_revision
    }

    /// Returns `true` if a step fits this state. These are the rules that keep a cutover safe.
    pub(super) fn allows(&self, step: &Step, has_unknown_lease: impl FnOnce() -> bool) -> bool {
        let is = |phase, epoch: &u64| self.phase == phase && self.epoch == *epoch;
        let is_before_stop = |epoch| is(Phase::Following, epoch) || is(Phase::Fencing, epoch);
        let is_open = !self.has_diverged || self.reimport != Reimport::No;
        let continues = |after: &u64| is_open && (*after == 0 || *after == self.piece);
        let has_all = |revision| {
            let is_final = self.revision == revision && self.source_revision <= revision;
            is_final && !self.has_diverged && !has_unknown_lease()
        };

        match step {
            _ if self.phase == Phase::Promoted => false,
            Step::Begin => false,
            Step::Reimport { epoch } => is(Phase::Following, epoch),

            // A copy that is about to be replaced gets no further revisions, and does not take over.
            Step::Publish { .. } | Step::Fence { .. } if self.reimport != Reimport::No => false,
            // Each such step ends the new import, so one that only clears a problem is refused.
            Step::Problem(why) if self.reimport != Reimport::No => !why.is_empty(),
            Step::Import { after, .. } if self.reimport != Reimport::No => {
                self.reimport == Reimport::Running && *after == self.piece
            }

            Step::Stage { after, .. } => continues(after),
            Step::Publish { after, .. } => continues(after) && self.phase != Phase::Importing,
            Step::Import { after, .. } => continues(after) && self.phase == Phase::Importing,

            Step::Leases { epoch, .. } => is_before_stop(epoch),
            // The fence does not protect the users. In etcd 3.5 and before, it even lets everybody change them.
            Step::Users(_) | Step::InvalidateUsers => {
                matches!(self.phase, Phase::Importing | Phase::Following)
            }
            Step::Fence { epoch } => is_before_stop(epoch) && self.users.is_some(),
            Step::Lifted { epoch } => is(Phase::Following, epoch),
            Step::Stop { epoch, revision, .. } => is(Phase::Fencing, epoch) && has_all(*revision),
            Step::Hold { epoch, .. } => is(Phase::Stopping, epoch),
            Step::Promote { epoch } => is(Phase::Stopping, epoch) && has_all(self.final_revision),
            Step::PromoteAlone => self.phase != Phase::Importing,

            // The reason for a divergence must not be overwritten.
            Step::Problem(_) => !self.has_diverged,
            Step::Abort { epoch } => self.epoch == *epoch,
            Step::Seen { .. } | Step::Compact(_) | Step::Diverged(_) | Step::NoOp => true,
        }
    }

    /// Begins a cutover in the epoch that follows this one.
    pub(super) const fn begin_fencing(&mut self, epoch: u64) {
        self.phase = Phase::Fencing;
        self.epoch = epoch.wrapping_add(1);
        self.may_be_fenced = true;
    }

    pub(super) fn begin_stopping(&mut self, final_revision: u64, addresses: Vec<String>) {
        self.phase = Phase::Stopping;
        self.final_revision = final_revision;
        let old = |address| OldAddress { address, is_held: false };
        self.addresses = addresses.into_iter().map(old).collect();
    }

    /// Records that a member has bound an address of the source.
    pub(super) fn mark_address_held(&mut self, address: &str) {
        for old in &mut self.addresses {
            if old.address == address {
                old.is_held = true;
            }
        }
    }

    /// Ends following until a new import.
    pub(super) fn diverge(&mut self, why: String) {
        self.has_diverged = true;
        self.problem = why;
    }

    /// Ends a cutover or a new import, if there is one.
    pub(crate) fn abort(&mut self) {
        self.epoch = self.epoch.wrapping_add(1);
        self.addresses.clear();
        self.reimport = Reimport::No;
        if matches!(self.phase, Phase::Fencing | Phase::Stopping) {
            self.phase = Phase::Following;
        }
    }

    /// Gives a new upload the permission to replace the copy, if that is unused and recent.
    pub(super) const fn begin_upload(&mut self, now: u64) {
        self.reimport = match self.reimport {
            Reimport::Requested { date_ms } if now.abs_diff(date_ms) <= REQUEST_MS => {
                Reimport::Running
            }
            _ => Reimport::No,
        };
    }

    /// Forgets all that belongs to a copy which is replaced.
    pub(super) fn forget_copy(&mut self) {
        self.replaced_revisions = self.replaced_revisions.wrapping_add(self.revision);
        self.has_diverged = false;
        self.source_revision = 0;
        self.catch_up_target = Observation::default();
        self.users = None;
    }

    /// Records that the source had this revision at this date. A pending `catch_up_target` is not moved forward:
    /// a standby that always lags a little would never reach it.
    pub(super) fn record_source_revision(&mut self, revision: u64, date_ms: u64) {
        self.source_revision = self.source_revision.max(revision);
        self.seen_ms = date_ms;
        if self.catch_up_target.revision == 0 || revision <= self.revision {
            self.catch_up_target = Observation { revision, date_ms };
        }
        self.record_copied_revision(self.revision);
    }

    /// Records that the map has this revision.
    pub(super) fn record_copied_revision(&mut self, revision: u64) {
        if self.phase == Phase::Importing {
            return;
        }
        if (1..=revision).contains(&self.catch_up_target.revision) && !self.has_diverged {
            self.complete_ms = self.catch_up_target.date_ms;
            self.catch_up_target = Observation::default();
        }
        self.revision = revision;
        self.source_revision = self.source_revision.max(revision);
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        to.put_u8(self.phase as u8);
        to.put_u8(self.has_diverged.into());
        to.put_u8(self.may_be_fenced.into());
        to.put_u8(self.users.is_some().into());
        if let Some(version) = self.users {
            to.put_u64_le(version);
        }

        let ids = [self.epoch, self.first_epoch, self.source, self.piece];
        let revisions = [
            self.revision,
            self.source_revision,
            self.final_revision,
            self.catch_up_target.revision,
        ];
        let dates = [self.catch_up_target.date_ms, self.seen_ms, self.complete_ms, self.time_ms];
        for number in ids.into_iter().chain(revisions).chain(dates) {
            to.put_u64_le(number);
        }

        put_piece(to, self.problem.as_bytes());
        put_list(to, &self.addresses, |old, to| {
            put_piece(to, old.address.as_bytes());
            to.put_u8(old.is_held.into());
        });

        to.put_u64_le(self.replaced_revisions);
        match self.reimport {
            Reimport::No => to.put_u8(0),
            Reimport::Requested { date_ms } => {
                to.put_u8(1);
                to.put_u64_le(date_ms);
            }
            Reimport::Running => to.put_u8(2),
        }
    }

    pub(crate) fn decode(from: &mut Reader) -> Result<Self, Refusal> {
        let old =
            |from: &mut Reader| Ok(OldAddress { address: from.text()?, is_held: from.flag()? });
        Ok(Self {
            phase: from.one_of(&Phase::ALL)?,
            has_diverged: from.flag()?,
            may_be_fenced: from.flag()?,
            users: from.optional(Reader::u64)?,
            epoch: from.u64()?,
            first_epoch: from.u64()?,
            source: from.u64()?,
            piece: from.u64()?,
            revision: from.u64()?,
            source_revision: from.u64()?,
            final_revision: from.u64()?,
            catch_up_target: Observation { revision: from.u64()?, date_ms: from.u64()? },
            seen_ms: from.u64()?,
            complete_ms: from.u64()?,
            time_ms: from.u64()?,
            problem: from.text()?,
            addresses: from.list(usize::MAX, old)?,
            replaced_revisions: from.u64()?,
            reimport: match from.u8()? {
                0 => Reimport::No,
                1 => Reimport::Requested { date_ms: from.u64()? },
                2 => Reimport::Running,
                _ => return Err(Refusal::Malformed),
            },
        })
    }
}
