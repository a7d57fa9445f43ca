//! The replicated state of a standby, and the rules for which [`Step`]s it allows.
//!
//! A standby is a read-only copy of another cluster, its source. A cutover promotes the standby
//! after making the source read-only with a fence (etcd's `CORRUPT` alarm). `mod.rs` has an
//! example.

use bytes::BufMut;

use super::Step;
use crate::command::codec::{Reader, put_list, put_piece};
use crate::command::refusal::Refusal;

/// Advice for the operator of a standby that has stopped following its source, because the source's
/// history may have diverged from the standby's.
pub const DIVERGENCE_ADVICE: &str = "The standby keeps its data, which may be the only copy. \
    To serve the standby's data, stop the source and run: raft standby cutover --source-lost. \
    If you are sure that the source has the right data, see: raft standby reimport";

/// The TTL in milliseconds that a promotion assigns to a lease whose real TTL had not been copied
/// when the source was lost.
pub const UNKNOWN_TTL_MS: u64 = 3_600_000;

/// The first epoch is derived from the creation date in milliseconds, multiplied by this factor.
/// Epochs serve as fence IDs, so this gives different standbys of the same source different IDs.
const EPOCHS_PER_MS: u64 = 1 << 16;

/// Time within which the leader must start a reimport that an operator has requested, in
/// milliseconds.
pub const REQUEST_MS: u64 = 30_000;

/// The standby reports a problem if the source has not responded for this many milliseconds.
const SILENCE_MS: u64 = 15_000;
/// The standby reports a problem if its replication lag exceeds this many milliseconds.
const LAG_MS: u64 = 20_000;

/// A standby's progress from its first import to its promotion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// The standby has no data yet.
    #[default]
    Importing,
    /// The standby has the source's data up to some revision, and copies new revisions.
    Following,
    /// A cutover has started, and the source may already be fenced.
    Fencing,
    /// The source is fenced, and the standby has all of its data. The source may already have
    /// stopped.
    Stopping,
    /// The store is no longer a standby. This phase is final.
    Promoted,
}

/// An operator's permission to replace the standby's data with a new import from the source.
///
/// The permission covers a single attempt, which must start within [`REQUEST_MS`]. A later attempt
/// would be unsafe, because the source could have lost its data in the meantime.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reimport {
    /// No reimport is permitted.
    No,
    /// An operator has requested a reimport. The next upload may replace the data.
    Requested {
        /// Date of the request, in milliseconds since 1970.
        date_ms: u64,
    },
    /// The current upload may replace the data.
    Running,
}

/// An address at which the source served clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OldAddress {
    /// The address as `HOST:PORT`.
    pub address: String,
    /// Whether a member of the standby has bound this address.
    pub is_held: bool,
}

/// The replicated state of a standby. Dates are in milliseconds since 1970, according to a leader's
/// clock.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// Progress toward the promotion.
    pub phase: Phase,
    /// A counter that increases whenever a cutover starts or is aborted. During a cutover, it is
    /// also the ID of the fence on the source.
    pub epoch: u64,
    /// The initial value of `epoch`.
    pub first_epoch: u64,
    /// Cluster ID of the source, or 0 before the first import.
    pub source: u64,
    /// The newest revision that has been copied.
    pub revision: u64,
    /// The newest revision that the source is known to have.
    pub source_revision: u64,
    /// The revision at which the source is fenced. It is valid from [`Phase::Stopping`] onward.
    pub final_revision: u64,
    /// Date of the source's last response.
    pub seen_ms: u64,
    /// The standby has every change that the source had acknowledged by this date. Before the first
    /// import, this is the date at which the store became a standby.
    pub complete_ms: u64,
    /// An observation of the source that the standby has not caught up with yet. Once the standby
    /// reaches the observed revision, the observation's date becomes `complete_ms`. The revision is
    /// 0 if there is no such observation.
    catch_up_target: Observation,
    /// Cluster time of the last step.
    pub(super) time_ms: u64,
    /// Sequence number of the last step that carried records. The next step of the same upload must
    /// refer to this number.
    pub piece: u64,
    /// Version of the source's users and roles that has been copied, or `None` until a copy is
    /// complete.
    pub users: Option<u64>,
    /// The reason why replication is interrupted, or an empty string if there is no problem.
    pub problem: String,
    /// Whether the source has lost changes that the standby has. If so, `problem` persists until a
    /// reimport.
    pub has_diverged: bool,
    /// Whether a fence that this standby has set may still exist on the source.
    pub may_be_fenced: bool,
    /// The addresses of the source. They are set when [`Phase::Stopping`] starts.
    pub addresses: Vec<OldAddress>,
    /// Whether an operator has permitted a reimport.
    pub reimport: Reimport,
    /// Sum of the final revisions of all copies that reimports have replaced. It keeps the store's
    /// version from decreasing when a reimport lowers the revision.
    pub replaced_revisions: u64,
}

/// Records that the source had a revision at a certain date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Observation {
    revision: u64,
    date_ms: u64,
}

impl Phase {
    const ALL: [Self; 5] =
        [Self::Importing, Self::Following, Self::Fencing, Self::Stopping, Self::Promoted];

    /// Returns the name of the phase in lowercase.
    #[must_use]
    pub const fn name(self) -> &'static str {
        ["importing", "following", "fencing", "stopping", "promoted"][self as usize]
    }
}

impl Standby {
    pub(super) fn new(date_ms: u64) -> Self {
        // Keep the epoch positive even as a signed integer, which JSON parsers and etcd's tools
        // expect.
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

    /// Returns the replication lag at the date `date_ms`, in milliseconds.
    #[must_use]
    pub const fn lag_ms(&self, date_ms: u64) -> u64 {
        date_ms.saturating_sub(self.complete_ms)
    }

    /// Returns the number of revisions by which the standby is known to be behind its source.
    #[must_use]
    pub const fn lag_revisions(&self) -> u64 {
        self.source_revision.saturating_sub(self.revision)
    }

    /// Explains why the standby is not an up-to-date copy of its source at the date `date_ms`, and
    /// what the operator can do. Returns `None` if the standby is healthy.
    #[must_use]
    pub fn diagnose(&self, date_ms: u64) -> Option<String> {
        if self.reimport == Reimport::Running {
            let text = "the standby is reimporting its source, and keeps its old copy until the \
                        import is complete";
            return Some(text.into());
        }

        if let Some(why) = self.trouble() {
            if self.has_diverged {
                let text = format!("the standby has stopped following: {why}. {DIVERGENCE_ADVICE}");
                return Some(text);
            }
            return Some(why.into());
        }

        if self.is_silent(date_ms) {
            let text = "the leader is not following the source; start all servers with --source";
            return Some(text.into());
        }

        if self.phase != Phase::Importing && self.lag_ms(date_ms) > LAG_MS {
            let text = "the source is reachable, but the standby has not caught up; if the lag \
                        does not decrease, check the speed of the network and the standby's disks";
            return Some(text.into());
        }
        None
    }

    /// Returns `true` if the standby is reimporting or following its source, so that whatever
    /// [`Self::diagnose`] reports can pass without an operator.
    #[must_use]
    pub fn is_catching_up(&self, date_ms: u64) -> bool {
        self.reimport == Reimport::Running || (self.trouble().is_none() && !self.is_silent(date_ms))
    }

    fn is_silent(&self, date_ms: u64) -> bool {
        date_ms.saturating_sub(self.seen_ms.max(self.complete_ms)) > SILENCE_MS
    }

    /// Returns the problem that the leader has recorded, if any.
    #[must_use]
    pub fn trouble(&self) -> Option<&str> {
        if self.problem.is_empty() { None } else { Some(&self.problem) }
    }

    /// Returns `true` if the source has created revisions after its final revision, which means
    /// that the fence did not hold.
    pub fn source_has_passed_fence(&self) -> bool {
        self.phase == Phase::Stopping && self.source_revision > self.final_revision
    }

    /// Returns `true` if `step` is allowed in the current state. These rules keep a cutover safe.
    ///
    /// `has_unknown_lease` reports whether the TTL of any lease has not been copied yet.
    pub(super) fn allows(&self, step: &Step, has_unknown_lease: impl FnOnce() -> bool) -> bool {
        let is = |phase, epoch: &u64| self.phase == phase && self.epoch == *epoch;
        let is_before_stop = |epoch| is(Phase::Following, epoch) || is(Phase::Fencing, epoch);
        // A diverged standby accepts records only for a reimport.
        let accepts_records = !self.has_diverged || self.reimport != Reimport::No;
        let continues = |after: &u64| accepts_records && (*after == 0 || *after == self.piece);
        let has_all = |revision| {
            let is_final = self.revision == revision && self.source_revision <= revision;
            is_final && !self.has_diverged && !has_unknown_lease()
        };

        match step {
            _ if self.phase == Phase::Promoted => false,
            Step::Begin => false,
            Step::Reimport { epoch } => is(Phase::Following, epoch),

            // Data that is about to be replaced must neither receive new revisions nor be promoted
            // by a cutover.
            Step::Publish { .. } | Step::Fence { .. } if self.reimport != Reimport::No => false,
            // Every `Problem` step cancels the reimport, so reject a step that would only clear a
            // problem.
            Step::Problem(why) if self.reimport != Reimport::No => !why.is_empty(),
            Step::Import { after, .. } if self.reimport != Reimport::No => {
                self.reimport == Reimport::Running && *after == self.piece
            }

            Step::Stage { after, .. } => continues(after),
            Step::Publish { after, .. } => continues(after) && self.phase != Phase::Importing,
            Step::Import { after, .. } => continues(after) && self.phase == Phase::Importing,

            Step::Leases { epoch, .. } => is_before_stop(epoch),
            // Stop copying users once a cutover starts, because the fence does not protect them. In
            // etcd 3.5 and earlier, the fence even allows anyone to change them.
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

    /// Starts a cutover in the epoch after `epoch`.
    pub(super) const fn begin_fencing(&mut self, epoch: u64) {
        self.phase = Phase::Fencing;
        self.epoch = epoch.wrapping_add(1);
        self.may_be_fenced = true;
    }

    /// Records that the source is fenced at `final_revision` and may be stopped.
    pub(super) fn begin_stopping(&mut self, final_revision: u64, addresses: Vec<String>) {
        self.phase = Phase::Stopping;
        self.final_revision = final_revision;
        let old = |address| OldAddress { address, is_held: false };
        self.addresses = addresses.into_iter().map(old).collect();
    }

    /// Records that a member has bound one of the source's addresses.
    pub(super) fn mark_address_held(&mut self, address: &str) {
        for old in &mut self.addresses {
            if old.address == address {
                old.is_held = true;
            }
        }
    }

    /// Stops replication until a reimport, and records the reason.
    pub(super) fn diverge(&mut self, why: String) {
        self.has_diverged = true;
        self.problem = why;
    }

    /// Starts a new epoch, and cancels the cutover or reimport that is in progress, if any.
    pub(crate) fn abort(&mut self) {
        self.epoch = self.epoch.wrapping_add(1);
        self.addresses.clear();
        self.reimport = Reimport::No;
        if matches!(self.phase, Phase::Fencing | Phase::Stopping) {
            self.phase = Phase::Following;
        }
    }

    /// Handles the start of an upload at the date `now`. The upload may replace the data only if a
    /// reimport was requested recently and no earlier upload has used that request.
    pub(super) const fn begin_upload(&mut self, now: u64) {
        self.reimport = match self.reimport {
            Reimport::Requested { date_ms } if now.abs_diff(date_ms) <= REQUEST_MS => {
                Reimport::Running
            }
            _ => Reimport::No,
        };
    }

    /// Resets the state that describes the old data when a reimport replaces that data.
    pub(super) fn forget_copy(&mut self) {
        self.replaced_revisions = self.replaced_revisions.wrapping_add(self.revision);
        self.has_diverged = false;
        self.source_revision = 0;
        self.catch_up_target = Observation::default();
        self.users = None;
    }

    /// Records that the source had `revision` at the date `date_ms`.
    ///
    /// A pending `catch_up_target` is not moved forward, because a standby that always lags
    /// slightly would never reach it.
    pub(super) fn record_source_revision(&mut self, revision: u64, date_ms: u64) {
        self.source_revision = self.source_revision.max(revision);
        self.seen_ms = date_ms;
        if self.catch_up_target.revision == 0 || revision <= self.revision {
            self.catch_up_target = Observation { revision, date_ms };
        }
        self.record_copied_revision(self.revision);
    }

    /// Records that the standby has copied everything up to `revision`.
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
