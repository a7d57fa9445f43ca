//! The two sides, what happens to them, and the promises of the standby.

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

/// Cluster id of the source, and id of the fence of another standby.
pub(super) const SOURCE: u64 = 7;

/// Names of the steps, by the second byte of their encoding.
const STEPS: &str = "begin,seen,stage,publish,import,compact,leases,users,problem,diverged,fence,stop,hold,promote,\
                     promote alone,abort,lifted,reimport";

type Effect = Box<dyn FnOnce(&mut World)>;

/// What most faults of a run are for. With all of them at once, the standby seldom follows in peace, and few cutovers get
/// as far as their fence.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Aim {
    #[default]
    All,
    Cutover,
    /// The source loses its past. Nobody takes over meanwhile.
    Source,
}

#[derive(Default)]
pub(super) struct World {
    plan: Plan,
    random: u64,
    is_tracing: bool,
    pub aim: Aim,
    effects: BTreeMap<[u64; 2], Effect>,
    pub report: RunReport,
    pub hash: TraceHash,
    pub violation: Option<Violation>,
    pub has_faults: bool,
    pub now: u64,
    /// Time at which the last call ends that a fault has delayed.
    pub busy_ms: u64,
    pub is_task_killed: bool,
    pub commands: u64,
    pub standby: Store,
    /// Version of the standby's users, and the number of times that they were replaced.
    pub users: Option<u64>,
    pub users_copies: u64,
    /// The cluster at the source's addresses, those that were there before, and a backup of one of them.
    pub source: Life,
    pub earlier: Vec<Life>,
    backup: Option<Life>,
    /// The last epoch whose fence a command has read. If that is disarmed, nothing is promised.
    pub checked_fence: u64,
    /// Which members of the source run, and which of their addresses the standby has bound.
    pub is_up: [bool; 3],
    pub is_held: [bool; 3],
    /// Steps that are delayed until the next cutover stops the source.
    late_holds: Vec<Step>,
    pub is_lost: bool,
    /// Until this time, the source serves its clients, but refuses the login of the standby.
    pub refuses_until: u64,
    /// Until this time, the link to the standby is slow.
    pub congested_until: u64,
    /// A proxy has kept all connections and watches open while the source was replaced. The copy can then get wrong
    /// changes. It must get no wrong users, and the difference must be reported.
    pub is_hidden: bool,
    /// Number of uploads that have begun since an operator asked for a new import, until that has ended.
    uploads_since_request: Option<u64>,
}

/// Applies a command, and ends the leases that are due.
pub(super) fn apply(store: &mut Store, time_ms: u64, command: impl Into<Command>) -> Answer {
    let (id, output) = (LogId::new(1, 1), &mut Output::default());
    let mut entry = Entry::new(id, command.into().encode(), output);
    (entry.time_ms, entry.date_ms) = (time_ms, time_ms);
    let response = store.apply(entry).expect("a known command");
    if store.next_wake().is_some_and(|due| due <= time_ms) {
        let mut entry = Entry::new(id, (), output);
        entry.time_ms = time_ms;
        store.wake(entry).expect("no error");
    }
    Answer::decode(&response).expect("an answer")
}

impl World {
    pub(super) fn new(plan: &Plan, is_tracing: bool) -> Self {
        let mut world = Self { plan: plan.clone(), random: plan.seed, ..Self::default() };
        (world.is_tracing, world.has_faults, world.is_up) = (is_tracing, true, [true; 3]);
        world.aim = [Aim::All, Aim::Cutover, Aim::Source][world.below(3) as usize];
        world.source = Life { has_fitted: true, users: world.below(20), ..Life::empty(SOURCE) };
        apply(&mut world.standby, 1, Command::Standby(Step::Begin));
        if world.below(4) > 0 {
            // No client changes this key, so only a comparison can find a difference in it.
            apply(&mut world.source.store, 0, Txn::put("still", "old"));
        }
        (0..world.below(30)).for_each(|_| world.run_client());
        world
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random = Random::new(self.random).next_u64();
        self.random % bound
    }

    /// Decides if a fault happens now. Each run lacks some kinds, and has others more often than once in `rarity`.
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
        self.report.due += u32::from(is_due);
        is_due && !self.plan.without.contains(&number) && {
            self.report.faults.push(InjectedFault { number, time, kind, text: String::new() });
            *self.report.kinds.entry(kind).or_default() += 1;
            self.note(format_args!("fault {number}: {kind}"));
            true
        }
    }

    /// Returns the delay that a fault causes, or 0.
    pub(super) fn delay(&mut self, kind: &'static str, rarity: u64) -> u64 {
        let most = if self.fault(kind, rarity) { 16 << self.below(9) } else { return 0 };
        let ms = 4 + self.below(most);
        self.busy_ms = self.busy_ms.max(self.now + 2 * ms);
        ms
    }

    pub(super) fn note(&mut self, text: fmt::Arguments<'_>) {
        self.hash.text(format_args!("{} {text}", self.now));
        let line = || TraceLine { at: Time(self.now), what: TraceEvent::Told(text.to_string()) };
        self.report.trace.extend(self.is_tracing.then(line));
    }

    pub(super) fn require(&mut self, holds: bool, checker: &'static str, otherwise: &str) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { checker, what: otherwise.into() });
        }
    }

    pub(super) fn state(&self) -> &Standby {
        self.standby.standby().expect("a standby")
    }

    pub(super) fn has_quorum(&self) -> bool {
        self.is_up.iter().filter(|is_up| **is_up).count() >= 2
    }

    pub(super) fn after(&mut self, ms: u64, effect: impl FnOnce(&mut Self) + 'static) {
        self.report.events += 1;
        self.effects.insert([self.now + ms, self.report.events], Box::new(effect));
    }

    /// Goes to the next effect, but not beyond a time. Returns the time.
    pub(super) fn advance(&mut self, limit: u64) -> u64 {
        let next = self.effects.first_entry().filter(|next| next.key()[0] < limit);
        self.now = next.as_ref().map_or(limit, |next| next.key()[0]);
        next.map(|next| next.remove()).into_iter().for_each(|effect| effect(self));
        self.now
    }

    /// Lets clients, machines and other operators act. Returns the time until they act again.
    pub(super) fn tick(&mut self) -> u64 {
        self.run_client();
        let (member, &Standby { phase, epoch, .. }) = (self.below(3) as usize, self.state());
        // No member starts once the source was to be stopped, unless that was aborted.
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

    /// Takes a backup of the source now and then, and lets it lose its past.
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
        // Clients may reach it long before the standby does.
        let most = 1 << self.below(16).saturating_sub(7);
        (0..self.below(most)).for_each(|_| self.run_client());
        let is_following =
            self.state().phase == Phase::Following && self.uploads_since_request.is_none();
        if is_following && self.fault("hidden by a proxy", 4) {
            self.is_hidden = true;
            self.has_faults = false;
        }
    }

    /// Returns the lives of the source from which the standby may have something.
    fn fitting(&self) -> impl Iterator<Item = &Life> {
        self.earlier.iter().chain([&self.source]).filter(|life| life.has_fitted)
    }

    /// Checks that the standby may take something from the life with this number.
    pub(super) fn require_fit(&mut self, life: usize, what: &str) {
        let has_fitted = self.earlier.get(life).unwrap_or(&self.source).has_fitted;
        self.require(
            has_fitted,
            "standby protected",
            &format!("it takes {what} of a source with another past"),
        );
    }

    /// Sends a command of a client to both sides.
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
        self.require(is_right, "standby closed", "it serves clients too early, or too late");
        // Further writes would soon reveal a hidden source, or wipe out the difference.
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

    /// Applies a step at the standby, and checks the result.
    pub(super) fn write(&mut self, step: &Step) -> Answer {
        let (phase, before) = (self.state().phase, self.standby.revision());
        let keys_before = keys_at(&self.standby, before);
        let answer = apply(&mut self.standby, self.now, Command::Standby(step.clone()));
        let name = STEPS.split(',').nth(Command::Standby(step.clone()).encode()[1].into());
        let name = name.filter(|_| !matches!(answer, Answer::Refused(_))).unwrap_or("refusal");
        *self.report.probes.entry(name).or_default() += 1;
        self.note(format_args!("{name}: {step}"));
        self.report.committed += 1;
        let (oldest, revision) = (self.standby.oldest_revision(), self.standby.revision());
        match step {
            _ if name == "refusal" => return answer,
            _ if phase == Phase::Promoted => self.require(false, "standby final", "a late step"),
            Step::PromoteAlone => {
                let originals =
                    self.fitting().filter(|life| keys_at(&life.store, before) == keys_before);
                let has_jumped = originals
                    .map(|life| life.store.revision())
                    .any(|last| revision > last + 1_000_000);
                self.require(has_jumped, "standby complete", "revisions are used twice");
                return answer;
            }
            Step::Promote { epoch } => self.check_promotion(*epoch),
            _ => {}
        }
        if matches!(name, "publish" | "import" | "users") {
            self.earlier
                .iter_mut()
                .chain([&mut self.source])
                .for_each(|life| life.note_fit(&self.standby));
        }
        let may_replace = self.track_permission(step) || phase == Phase::Importing;
        self.require(
            may_replace || name != "import",
            "standby protected",
            "it imports again by itself",
        );
        if self.is_hidden {
            return answer;
        }
        // Most steps can only add to the history. Two lives may have come to the same keys in different ways.
        let is_whole =
            name == "import" || matches!(name, "compact" | "promote") && self.earlier.is_empty();
        let known = if is_whole { oldest } else { before };
        let of = |store| contents(store, revision, known, revision);
        let copy = of(&self.standby);
        let originals = Vec::from_iter(self.fitting().filter(|life| of(&life.store) == copy));
        let is_copy = !originals.is_empty() && self.fitting().any(|life| oldest <= life.compacted);
        let continues = revision >= before
            && originals.iter().any(|life| keys_at(&life.store, before) == keys_before);
        self.require(is_copy, "standby copy", "it differs from the source");
        self.require(continues || may_replace, "standby protected", "its copy is replaced");
        let is_false_alarm = self.state().has_diverged && self.earlier.is_empty();
        self.require(!is_false_alarm, "standby copy", "it refuses a source that has lost nothing");
        if let Step::Stop { epoch, .. } = step {
            let is_second = self.fenced(*epoch).store.fences().any(|id| id == SOURCE);
            self.require(!is_second, "standby alone", "another standby takes over, too");
            for hold in std::mem::take(&mut self.late_holds) {
                self.after(0, move |world| _ = world.write(&hold));
            }
        }
        answer
    }

    /// Returns `true` for the one import that an operator has asked for.
    fn track_permission(&mut self, step: &Step) -> bool {
        match step {
            Step::Reimport { .. } => self.uploads_since_request = Some(0),
            Step::Stage { after: 0, .. } => {
                self.uploads_since_request.iter_mut().for_each(|count| *count += 1)
            }
            Step::Abort { .. } | Step::Problem(_) => self.uploads_since_request = None,
            Step::Import { .. } => return self.uploads_since_request.take() == Some(1),
            _ => {}
        }
        false
    }

    /// Returns the life of the source that a cutover has fenced.
    fn fenced(&self, epoch: u64) -> &Life {
        let is_fenced = |life: &&Life| life.store.fences().any(|id| id == epoch);
        self.earlier.iter().find(is_fenced).unwrap_or(&self.source)
    }

    fn check_promotion(&mut self, epoch: u64) {
        self.require(
            self.is_up == [false; 3],
            "standby alone",
            "a member of the source still serves",
        );
        let source = self.fenced(epoch);
        let leases = Vec::from_iter(source.store.map_view().leases());
        let full = |&(id, ms)| self.standby.lease(id).is_some_and(|it| it.ends_at == self.now + ms);
        let has_leases = leases.iter().all(full) && self.standby.map_view().leases().eq(leases);
        let has_writes =
            self.standby.revision() == source.store.revision() && source.has_keys_of(&self.standby);
        let has_users = self.users >= Some(source.users_at_fence);
        self.require(has_leases, "standby complete", "the leases differ");
        self.require(has_writes, "standby complete", "a write is lost");
        self.require(has_users, "standby complete", "the users are old");
    }
}
