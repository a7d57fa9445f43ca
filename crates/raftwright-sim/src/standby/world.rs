//! The two sides, what happens to them, and the promises of the standby.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;
use raftwright_core::{LogId, Random, Time};
use raftwright_server::{Entry, Output, StateMachine};
use raftwright_store::standby::{Phase, Standby, Step};
use raftwright_store::{Answer, Command, Keys, Op, Record, Refusal, Store, Txn};

use crate::trace::{TraceEvent, TraceLine};
use crate::world::random::{pick, random_stream};
use crate::{InjectedFault, Plan, RunReport, Violation, hash::TraceHash};

/// Cluster id of the source, and id of the fence of another standby.
pub(super) const SOURCE: u64 = 7;

/// Names of the steps, by the second byte of their encoding.
const STEPS: &str = "begin,seen,stage,publish,import,compact,leases,users,problem,diverged,fence,stop,hold,promote,\
                     promote alone,abort,lifted";

type Effect = Box<dyn FnOnce(&mut World)>;

#[derive(Default)]
pub(super) struct World {
    plan: Plan,
    random: u64,
    is_tracing: bool,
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
    /// The source keeps all of its history for the checks, but shows only that after `compacted`.
    pub source: Store,
    pub compacted: u64,
    /// Users are a number of changes: at the source, at the standby with 1 for its first copy, and before a fence.
    pub users: [u64; 3],
    /// The last epoch whose fence a command has read. If that is disarmed, nothing is promised.
    pub checked_fence: u64,
    /// Which members of the source run, and which of their addresses the standby has bound.
    pub is_up: [bool; 3],
    pub is_held: [bool; 3],
    pub is_lost: bool,
    /// Until this time, the source serves its clients, but refuses the login of the standby.
    pub refuses_until: u64,
    /// Id and store of the cluster that has replaced the lost source.
    pub wiped: Option<(u64, Store)>,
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

/// Returns the records of all keys at a revision, and then the changes after `oldest`, up to `newest`.
pub(super) fn contents(store: &Store, at: u64, oldest: u64, newest: u64) -> Option<Vec<Record>> {
    let (all, view) = (&Keys::prefix(""), store.read_view(at));
    let changes = store.changes(all, oldest, u64::MAX).ok()?.0.into_iter().map(|it| it.record);
    let changes = changes.filter(|record| record.mod_revision() <= newest);
    Some(view.scan(all, at).ok()?.flatten().cloned().chain(changes).collect())
}

impl World {
    pub(super) fn new(plan: &Plan, is_tracing: bool) -> Self {
        let mut world = Self { plan: plan.clone(), random: plan.seed, ..Self::default() };
        (world.is_tracing, world.has_faults, world.is_up) = (is_tracing, true, [true; 3]);
        apply(&mut world.standby, 1, Command::Standby(Step::Begin));
        (0..world.below(30)).for_each(|_| world.run_client());
        world
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.random = Random::new(self.random).next_u64();
        self.random % bound
    }

    /// Decides if a fault happens now. Each run lacks some kinds, and has others more often than once in `rarity`.
    pub(super) fn fault(&mut self, kind: &'static str, rarity: u64) -> bool {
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
            self.is_up[member] = !self.is_lost || self.wiped.is_some();
            self.is_held = [false; 3];
        } else if !self.is_up[member] && self.below(2) == 0 {
            let (address, ms) = (member.to_string(), self.delay("request late", 8));
            self.after(ms, move |world| _ = world.write(&Step::Hold { epoch, address }));
            self.is_held[member] = true;
        }
        let is_fenced = self.source.fences().any(|id| id == epoch);
        self.users[2] = self.users[if is_fenced { 2 } else { 0 }];
        let is_on = self.source.fences().count() == 0 && self.fault("foreign fence", 100);
        let disarms = is_fenced && self.checked_fence != epoch && self.fault("fence disarmed", 6);
        if is_on || disarms || self.below(8) == 0 || !self.has_faults {
            let id = if disarms { epoch } else { SOURCE };
            apply(&mut self.source, self.now, Command::SetFence { id, is_on });
        }
        if self.fault("login refused", 2000) {
            self.refuses_until = self.now + self.below(5000);
            self.busy_ms = self.busy_ms.max(self.refuses_until);
        }
        if self.fault("standby restarted", 30) {
            let (snapshot, mut bytes) = (self.standby.snapshot().expect("a snapshot"), Vec::new());
            snapshot.write(0, &mut bytes).expect("one part");
            self.standby.restore(&mut &*bytes).expect("a valid snapshot");
        }
        if !self.is_lost && self.fault("source lost", 3000) {
            (self.is_lost, self.is_up) = (true, [false; 3]);
        } else if !self.is_lost && self.standby.revision() > 1 && self.fault("source wiped", 2000) {
            // A source with the same id can be recognised only while it is behind.
            let (other, mut store) = (self.below(2), Store::default());
            let puts = self.below((self.standby.revision() - 1) * (1 + 3 * other));
            (0..puts).for_each(|_| _ = apply(&mut store, 0, Txn::put("wiped", "")));
            (self.is_lost, self.wiped) = (true, Some((SOURCE + other, store)));
        }
        1 + self.below(40)
    }

    /// Sends a command of a client to both sides.
    fn run_client(&mut self) {
        let (id, size, first) = (1 + self.below(4), self.below(6).pow(3) as usize, self.below(6));
        let value = Bytes::from(format!("{:size$}", self.now));
        let key = |offset: u64| Bytes::from(((first + offset) % 6).to_string());
        let put = |n| Op::Update { key: key(n), value: Some(value.clone()), lease: Some(id) };
        let command = match self.below(10) {
            0..=2 => Txn::put(key(0), value).into(),
            3 | 4 => Txn { success: vec![put(0), put(1), put(2)], ..Txn::default() }.into(),
            5 => Txn::delete(Keys::From(key(0))).into(),
            6 | 7 => Command::GrantLease { id, ttl_ms: 100 + self.below(2000) },
            8 => Command::RenewLeases(vec![id]),
            _ => Command::RevokeLease(id),
        };
        let answer = apply(&mut self.standby, self.now, command.clone());
        let is_right = (answer == Answer::Refused(Refusal::Standby)) == self.standby.is_standby();
        self.require(is_right, "standby closed", "it serves clients too early, or too late");
        if self.has_quorum() && !self.is_lost {
            let answer = apply(&mut self.source, self.now, command);
            self.report.acknowledged += usize::from(!matches!(answer, Answer::Refused(_)));
            self.users[0] += u64::from(self.fault("users changed", 40));
            if self.fault("source compacted", 40) {
                self.compacted = self.compacted.max(self.source.revision().saturating_sub(id - 1));
            }
        }
    }

    /// Applies a step at the standby, and checks the result.
    pub(super) fn write(&mut self, step: &Step) -> Answer {
        let (phase, before) = (self.state().phase, self.standby.revision());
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
                let has_jumped = revision > self.source.revision() + 1_000_000;
                self.require(has_jumped, "standby complete", "revisions are used twice");
                return answer;
            }
            Step::Promote { .. } => self.check_promotion(revision),
            _ => {}
        }
        // Most steps can only add to the history.
        let known = if matches!(name, "import" | "compact" | "promote") { oldest } else { before };
        let of = |store| contents(store, revision, known, revision);
        let is_copy = of(&self.standby) == of(&self.source) && oldest <= self.compacted.max(1);
        let follows = revision >= before && (self.wiped.is_some() || !self.state().has_diverged);
        self.require(is_copy && follows, "standby copy", "it differs from the source");
        let is_second = name == "stop" && self.source.fences().any(|id| id == SOURCE);
        self.require(!is_second, "standby alone", "another standby takes over, too");
        answer
    }

    fn check_promotion(&mut self, revision: u64) {
        let is_down = self.is_lost || self.is_up == [false; 3];
        self.require(is_down, "standby alone", "a member of the source still serves");
        let leases = Vec::from_iter(self.source.map_view().leases());
        let full = |&(id, ms)| self.standby.lease(id).is_some_and(|it| it.ends_at == self.now + ms);
        let has_leases = leases.iter().all(full) && self.standby.map_view().leases().eq(leases);
        self.require(has_leases, "standby complete", "the leases differ");
        self.require(revision == self.source.revision(), "standby complete", "a write is lost");
        self.require(self.users[1] > self.users[2], "standby complete", "the users are old");
    }
}
