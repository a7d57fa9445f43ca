//! The state of a simulated standby and its source cluster, the faults that affect them, and the
//! checks of the standby's guarantees.
//!
//! The standby changes only by applying a [`Step`], and [`World::write`] checks it after each one.
//! The main guarantees, by checker name, are:
//!
//! - `standby copy`: the standby's keys and history are an exact copy of the source's.
//! - `standby protected`: the standby keeps its data if the source loses data. For example, if the
//!   standby is at revision 20 and the source is restored to revision 12, the standby must take
//!   nothing from the restored source until an operator requests a reimport.
//! - `standby complete`: after a cutover, the standby has all of the source's writes, leases and
//!   users.
//! - `standby alone`: the standby is promoted only after the source has stopped, and no other
//!   standby takes over as well.
//! - `standby closed`: the standby rejects client writes exactly until it is promoted.
//! - `standby final`: no step takes effect after the promotion.
//!
//! A *fence* makes the source reject writes during a cutover. Its ID is the cutover's *epoch*. A
//! *life* of the source lasts until the source is wiped or restored.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use raftwright_core::{LogId, Random, Time};
use raftwright_server::{Entry, Output, StateMachine};
use raftwright_store::standby::{Phase, Standby, Step};
use raftwright_store::{Answer, Command, Keys, Op, Refusal, Store, Txn};

use super::life::{Life, contents, keys_at, restored, saved};
use crate::trace::{TraceEvent, TraceLine};
use crate::world::random::{pick, random_stream};
use crate::{InjectedFault, Plan, RunReport, Violation, hash::TraceHash};

/// The source's initial cluster ID. It is also used as the ID of the fence that another standby
/// sets.
pub(super) const SOURCE: u64 = 7;

/// The names of the steps, indexed by the second byte of their encoding.
const STEPS: &str = "begin,seen,stage,publish,import,compact,leases,users,problem,diverged,fence,\
                     stop,hold,promote,promote alone,abort,lifted,reimport";

/// A scheduled change to the world, such as the arrival of a request.
type Effect = Box<dyn FnOnce(&mut World)>;

/// What a run concentrates its faults on. If all faults were equally active in every run, the
/// standby would seldom replicate undisturbed, and few cutovers would get as far as fencing the
/// source.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Aim {
    /// All faults have their normal frequency.
    #[default]
    All,
    /// Most faults happen during a cutover.
    Cutover,
    /// The source is often wiped or restored. No cutover runs during the fault phase.
    Source,
}

/// The complete state of a standby run.
#[derive(Default)]
pub(super) struct World {
    plan: Plan,
    /// State of the random number generator.
    random: u64,
    is_tracing: bool,
    pub aim: Aim,
    /// The scheduled effects, keyed by time and sequence number.
    effects: BTreeMap<[u64; 2], Effect>,
    pub report: RunReport,
    pub hash: TraceHash,
    pub violation: Option<Violation>,
    pub has_faults: bool,
    /// Simulation time in milliseconds.
    pub now: u64,
    /// The time by which all requests that a fault has delayed will have finished.
    pub busy_ms: u64,
    /// Set by a fault to kill the task that is being polled.
    pub is_task_killed: bool,
    /// Sequence number of the operator's latest command.
    pub commands: u64,
    pub standby: Store,
    /// Version of the standby's users and roles.
    pub users: Option<u64>,
    /// How many times the standby's users and roles have been replaced.
    pub users_copies: u64,
    /// The current life of the source.
    pub source: Life,
    /// The previous lives of the source, oldest first.
    pub earlier: Vec<Life>,
    /// A backup of the source, from which a fault can restore it.
    backup: Option<Life>,
    /// The latest epoch whose fence a command has read from the source. No fault disarms this
    /// fence, because nothing is guaranteed in that case.
    pub checked_fence: u64,
    /// Which members of the source are running.
    pub is_up: [bool; 3],
    /// Which of the source's addresses the standby has bound.
    pub is_held: [bool; 3],
    /// [`Step::Hold`] steps that are delayed until the next cutover sends [`Step::Stop`].
    late_holds: Vec<Step>,
    /// Whether the source has failed permanently.
    pub is_lost: bool,
    /// Until this time, the source serves its clients but rejects the standby's credentials.
    pub refuses_until: u64,
    /// Until this time, the link to the standby is slow.
    pub congested_until: u64,
    /// Whether a proxy kept all connections and watches open while the source was replaced. The
    /// standby may then copy wrong changes. It must still not copy wrong users, and it must report
    /// the difference.
    pub is_hidden: bool,
    /// How many uploads have started since an operator requested a reimport. `None` if no reimport
    /// is pending.
    uploads_since_request: Option<u64>,
}

/// Applies a command to a store at the time `time_ms`, and then expires the leases that are due.
pub(super) fn apply(store: &mut Store, time_ms: u64, command: impl Into<Command>) -> Answer {
    let (id, output) = (LogId::new(1, 1), &mut Output::default());
    let mut entry = Entry::new(id, command.into().encode(), output);
    (entry.time_ms, entry.date_ms) = (time_ms, time_ms);
    let response = store.apply(entry).expect("the store knows the command");
    if store.next_wake().is_some_and(|due| due <= time_ms) {
        let mut entry = Entry::new(id, (), output);
        entry.time_ms = time_ms;
        store.wake(entry).expect("expiring leases does not fail");
    }
    Answer::decode(&response).expect("the store returns a valid response")
}

impl World {
    pub(super) fn new(plan: &Plan, is_tracing: bool) -> Self {
        let mut world = Self { plan: plan.clone(), random: plan.seed, ..Self::default() };
        (world.is_tracing, world.has_faults, world.is_up) = (is_tracing, true, [true; 3]);
        world.aim = [Aim::All, Aim::Cutover, Aim::Source][world.below(3) as usize];
        world.source = Life { has_fitted: true, users: world.below(20), ..Life::empty(SOURCE) };
        apply(&mut world.standby, 1, Command::Standby(Step::Begin));
        if world.below(4) > 0 {
            // No client changes this key, so only a full comparison of the keys can detect a
            // difference in it.
            apply(&mut world.source.store, 0, Txn::put("still", "old"));
        }
        for _ in 0..world.below(30) {
            world.run_client();
        }
        world
    }

    /// Returns a random number below `bound`.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random = Random::new(self.random).next_u64();
        self.random % bound
    }

    /// Decides whether to inject a fault of this kind now, and records the fault if so.
    ///
    /// The base probability is 1 in `rarity`, adjusted for the run's [`Aim`]. It is multiplied by a
    /// weight of 0, 1 or 4 that the seed chooses for each kind, so each run omits some kinds and
    /// emphasizes others.
    pub(super) fn fault(&mut self, kind: &'static str, rarity: u64) -> bool {
        let phase = self.state().phase;
        let often = rarity.min(8 + rarity / 8);
        let rarity = match (self.aim, kind) {
            (Aim::All, _)
            | (Aim::Source, "users changed" | "hidden by a proxy")
            | (Aim::Cutover, "short maximum pause") => rarity,
            (Aim::Source, "source replaced") | (Aim::Cutover, "link congested") => often,
            (Aim::Cutover, "request late" | "second command") if phase == Phase::Stopping => {
                rarity.min(5)
            }
            (Aim::Cutover, _) if matches!(phase, Phase::Fencing | Phase::Stopping) => rarity,
            _ => rarity * 10,
        };
        let weight = |seed| pick(&mut random_stream(seed, kind, 0), [0, 0, 1, 1, 4]);
        let (drawn, number, time) = (self.below(rarity), self.report.due, self.now);
        let is_due = self.has_faults && drawn < 4 && drawn < weight(self.plan.seed);
        if !is_due {
            return false;
        }
        self.report.due += 1;
        if self.plan.without.contains(&number) {
            return false;
        }

        self.report.faults.push(InjectedFault { number, time, kind, text: String::new() });
        *self.report.kinds.entry(kind).or_default() += 1;
        self.note(format_args!("fault {number}: {kind}"));
        true
    }

    /// Decides whether to inject a delay of this kind. Returns the delay in milliseconds, or 0.
    pub(super) fn delay(&mut self, kind: &'static str, rarity: u64) -> u64 {
        if !self.fault(kind, rarity) {
            return 0;
        }
        let most = 16 << self.below(9);
        let ms = 4 + self.below(most);
        self.busy_ms = self.busy_ms.max(self.now + 2 * ms);
        ms
    }

    /// Adds a line to the trace and to the trace hash. Changing the text therefore changes the hash
    /// of a run.
    pub(super) fn note(&mut self, text: fmt::Arguments<'_>) {
        self.hash.text(format_args!("{} {text}", self.now));
        if self.is_tracing {
            let what = TraceEvent::Note(text.to_string());
            self.report.trace.push(TraceLine { at: Time(self.now), what });
        }
    }

    /// Reports a violation with the message `otherwise` unless `holds` is true. Only the first
    /// violation is kept.
    pub(super) fn require(&mut self, holds: bool, checker: &'static str, otherwise: &str) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { checker, what: otherwise.into() });
        }
    }

    pub(super) fn state(&self) -> &Standby {
        self.standby.standby().expect("the store was created as a standby")
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.is_up.iter().filter(|is_up| **is_up).count() >= 2
    }

    /// Schedules `effect` to run after `ms` milliseconds.
    pub(super) fn after(&mut self, ms: u64, effect: impl FnOnce(&mut Self) + 'static) {
        self.report.events += 1;
        self.effects.insert([self.now + ms, self.report.events], Box::new(effect));
    }

    /// Advances the clock to the next scheduled effect and runs it, or to `limit` if no effect is
    /// due before then. Returns the new time.
    pub(super) fn advance(&mut self, limit: u64) -> u64 {
        if let Some(next) = self.effects.first_entry()
            && next.key()[0] < limit
        {
            let ([time, _], effect) = next.remove_entry();
            self.now = time;
            effect(self);
        } else {
            self.now = limit;
        }
        self.now
    }

    /// Simulates the environment for one tick: a client's command, and random events such as member
    /// failures and the actions of other operators. Returns the milliseconds until the next tick.
    pub(super) fn tick(&mut self) -> u64 {
        self.run_client();
        let (member, &Standby { phase, epoch, .. }) = (self.below(3) as usize, self.state());
        // Kill or restart one member of the source. Once a cutover has begun to stop the source, no
        // member restarts unless the cutover is aborted. The standby binds the addresses of the
        // stopped members instead.
        if self.fault("member killed", 150) {
            self.is_up[member] = false;
        } else if !matches!(phase, Phase::Stopping | Phase::Promoted) {
            self.is_up[member] = !self.is_lost;
            self.is_held = [false; 3];
        } else if !self.is_up[member] && self.below(2) == 0 {
            let (address, ms) = (member.to_string(), self.delay("request late", 8));
            let hold = Step::Hold { epoch, address };
            if self.fault("hold overtaken", 8) {
                self.late_holds.push(hold);
            } else {
                self.after(ms, move |world| _ = world.write(&hold));
            }
            self.is_held[member] = true;
        }

        // Set or lift another standby's fence, or disarm this standby's fence.
        let is_fenced = self.source.store.fences().any(|id| id == epoch);
        if !is_fenced {
            self.source.users_at_fence = self.source.users;
        }
        let is_on = self.source.store.fences().count() == 0 && self.fault("foreign fence", 100);
        let disarms = is_fenced && self.checked_fence != epoch && self.fault("fence disarmed", 6);
        if is_on || disarms || self.below(8) == 0 || !self.has_faults {
            let id = if disarms { epoch } else { SOURCE };
            apply(&mut self.source.store, self.now, Command::SetFence { id, is_on });
        }

        if self.fault("login refused", 2000) {
            self.refuses_until = self.now + self.below(5000);
            self.busy_ms = self.busy_ms.max(self.refuses_until);
        }
        if self.fault("standby restarted", 30) {
            self.standby = restored(&saved(&self.standby));
        }
        if !self.is_lost && self.fault("source lost", 3000) {
            (self.is_lost, self.is_up) = (true, [false; 3]);
        } else if !self.is_lost {
            self.replace_source();
        }
        self.source.note_fit(&self.standby);
        1 + self.below(40)
    }

    /// Occasionally takes a backup of the source. As a fault, replaces the source with a new life
    /// that has lost data, for example by restoring that backup.
    fn replace_source(&mut self) {
        if self.below(20) == 0 {
            self.backup = Some(self.source.backup());
        }
        if !self.fault("source replaced", 800) {
            return;
        }
        let (how, mut next) = match (self.below(5), self.backup.take()) {
            (0 | 1, Some(backup)) => ("source restored", backup),
            (2, _) => {
                ("users restored", Life { users: self.source.users / 2, ..self.source.backup() })
            }
            (3, _) => ("one value differs", self.source.with_another_value()),
            _ => ("source wiped", Life::empty(self.source.id)),
        };
        *self.report.probes.entry(how).or_default() += 1;
        self.note(format_args!("{how}"));
        next.users += self.below(2);
        next.id += u64::from(self.fault("new cluster id", 8));
        if self.fault("revision bumped", 8) {
            next.store.bump_revision(0);
            next.compacted = next.store.revision();
        }
        self.earlier.push(std::mem::replace(&mut self.source, next));
        // Clients may write to the new source for a long time before the standby reaches it.
        let most = 1 << self.below(16).saturating_sub(7);
        for _ in 0..self.below(most) {
            self.run_client();
        }
        let is_following =
            self.state().phase == Phase::Following && self.uploads_since_request.is_none();
        if is_following && self.fault("hidden by a proxy", 4) {
            self.is_hidden = true;
            self.has_faults = false;
        }
    }

    /// Returns the lives of the source from which the standby is allowed to have data.
    fn fitting(&self) -> impl Iterator<Item = &Life> {
        self.earlier.iter().chain([&self.source]).filter(|life| life.has_fitted)
    }

    /// Checks that the standby is allowed to take `what` from the life with this index.
    pub(super) fn require_fit(&mut self, life: usize, what: &str) {
        let has_fitted = self.earlier.get(life).unwrap_or(&self.source).has_fitted;
        self.require(
            has_fitted,
            "standby protected",
            &format!("the standby took {what} of a source with a diverged history"),
        );
    }

    /// Sends a random client command to both the standby and the source.
    pub(super) fn run_client(&mut self) {
        let (id, size, first) = (1 + self.below(4), self.below(6).pow(3) as usize, self.below(6));
        let value = Bytes::from(format!("{:size$}", self.now));
        let key = |offset: u64| Bytes::from(((first + offset) % 6).to_string());
        let put = |n| Op::Update { key: key(n), value: Some(value.clone()), lease: Some(id) };
        let command = match self.below(10) {
            0..=2 => Txn::put(key(0), value).into(),
            3 | 4 => Txn { success: vec![put(0), put(1), put(2)], ..Txn::default() }.into(),
            5 => Txn::delete(Keys::Between(key(0), "6".into())).into(),
            6 | 7 => Command::GrantLease { id, ttl_ms: 100 + self.below(2000) },
            8 => Command::RenewLeases(vec![id]),
            _ => Command::RevokeLease(id),
        };
        let answer = apply(&mut self.standby, self.now, command.clone());
        let is_right = (answer == Answer::Refused(Refusal::Standby)) == self.standby.is_standby();
        self.require(
            is_right,
            "standby closed",
            "the standby accepted a write before its promotion, or rejected one after it",
        );
        // Send no more writes to a source that a proxy hides, because they would soon reveal the
        // replacement or erase the difference.
        if self.has_quorum() && !self.is_lost && !self.is_hidden {
            let answer = apply(&mut self.source.store, self.now, command);
            self.report.acknowledged += usize::from(!matches!(answer, Answer::Refused(_)));
            self.source.users += u64::from(self.fault("users changed", 40));
            if self.fault("source compacted", 40) {
                let kept = self.below(8).pow(2);
                let revision = self.source.store.revision().saturating_sub(kept);
                self.source.compacted = self.source.compacted.max(revision);
            }
        }
    }

    /// Applies a step to the standby, and checks the standby's guarantees afterwards.
    pub(super) fn write(&mut self, step: &Step) -> Answer {
        let (phase, before) = (self.state().phase, self.standby.revision());
        let keys_before = keys_at(&self.standby, before);
        let answer = apply(&mut self.standby, self.now, Command::Standby(step.clone()));
        let name = STEPS.split(',').nth(Command::Standby(step.clone()).encode()[1].into());
        let name = name.filter(|_| !matches!(answer, Answer::Refused(_))).unwrap_or("refusal");
        *self.report.probes.entry(name).or_default() += 1;
        self.note(format_args!("{name}: {step}"));
        self.report.committed += 1;

        // Check promotions, and that no step is applied after a promotion.
        let (oldest, revision) = (self.standby.oldest_revision(), self.standby.revision());
        match step {
            _ if name == "refusal" => return answer,
            _ if phase == Phase::Promoted => {
                self.require(false, "standby final", "a step was applied after the promotion")
            }
            Step::PromoteAlone => {
                let originals =
                    self.fitting().filter(|life| keys_at(&life.store, before) == keys_before);
                let has_jumped = originals
                    .map(|life| life.store.revision())
                    .any(|last| revision > last + 1_000_000);
                self.require(
                    has_jumped,
                    "standby complete",
                    "the forced promotion may reuse revisions of the source",
                );
                return answer;
            }
            Step::Promote { epoch } => self.check_promotion(*epoch),
            _ => {}
        }
        if matches!(name, "publish" | "import" | "users") {
            for life in self.earlier.iter_mut().chain([&mut self.source]) {
                life.note_fit(&self.standby);
            }
        }
        let may_replace = self.track_permission(step) || phase == Phase::Importing;
        self.require(
            may_replace || name != "import",
            "standby protected",
            "the standby reimported without an operator's request",
        );
        if self.is_hidden {
            return answer;
        }

        // Compare the standby with every life from which it may have data. Most steps only append
        // to the history, so only the new revisions are compared. The whole history cannot always
        // be compared, because two lives may have reached the same keys through different changes.
        let is_whole =
            name == "import" || matches!(name, "compact" | "promote") && self.earlier.is_empty();
        let known = if is_whole { oldest } else { before };
        let of = |store| contents(store, revision, known, revision);
        let copy = of(&self.standby);
        let originals = Vec::from_iter(self.fitting().filter(|life| of(&life.store) == copy));
        let is_copy = !originals.is_empty() && self.fitting().any(|life| oldest <= life.compacted);
        let continues = revision >= before
            && originals.iter().any(|life| keys_at(&life.store, before) == keys_before);
        self.require(is_copy, "standby copy", "the standby differs from the source");
        self.require(
            continues || may_replace,
            "standby protected",
            "the standby's data was replaced",
        );
        let is_false_alarm = self.state().has_diverged && self.earlier.is_empty();
        self.require(
            !is_false_alarm,
            "standby copy",
            "the standby reports a divergence, but the source has lost no data",
        );
        if let Step::Stop { epoch, .. } = step {
            let is_second = self.fenced(*epoch).store.fences().any(|id| id == SOURCE);
            self.require(
                !is_second,
                "standby alone",
                "the cutover proceeded although another standby has fenced the source",
            );
            for hold in std::mem::take(&mut self.late_holds) {
                self.after(0, move |world| _ = world.write(&hold));
            }
        }
        answer
    }

    /// Tracks the operator's permission to reimport. Returns `true` if `step` is the single import
    /// that this permission covers.
    fn track_permission(&mut self, step: &Step) -> bool {
        match step {
            Step::Reimport { .. } => self.uploads_since_request = Some(0),
            Step::Stage { after: 0, .. } => {
                if let Some(count) = &mut self.uploads_since_request {
                    *count += 1;
                }
            }
            Step::Abort { .. } | Step::Problem(_) => self.uploads_since_request = None,
            Step::Import { .. } => return self.uploads_since_request.take() == Some(1),
            _ => {}
        }
        false
    }

    /// Returns the life of the source that the cutover with this epoch has fenced, or the current
    /// life if no earlier one has that fence.
    fn fenced(&self, epoch: u64) -> &Life {
        let is_fenced = |life: &&Life| life.store.fences().any(|id| id == epoch);
        self.earlier.iter().find(is_fenced).unwrap_or(&self.source)
    }

    /// Checks that the source has stopped, and that the promoted standby has all of its writes,
    /// users and leases. Each lease must have its full TTL.
    fn check_promotion(&mut self, epoch: u64) {
        self.require(
            self.is_up == [false; 3],
            "standby alone",
            "the standby was promoted while a member of the source is running",
        );
        let source = self.fenced(epoch);
        let leases = Vec::from_iter(source.store.map_view().leases());
        let full = |&(id, ms)| self.standby.lease(id).is_some_and(|it| it.ends_at == self.now + ms);
        let has_leases = leases.iter().all(full) && self.standby.map_view().leases().eq(leases);
        let has_writes =
            self.standby.revision() == source.store.revision() && source.has_keys_of(&self.standby);
        let has_users = self.users >= Some(source.users_at_fence);
        self.require(has_leases, "standby complete", "the promoted standby's leases differ");
        self.require(has_writes, "standby complete", "the cutover lost a write");
        self.require(has_users, "standby complete", "the promoted standby has outdated users");
    }
}
