//! Runs the production backup uploader for a simulated member, in place of the uploader thread.
//!
//! The uploader learns about its member through a [`BackupView`]. The simulator sometimes stops
//! updating that view, as would happen if the member's event loop hung. The uploader of a deposed
//! leader then keeps running long after another member has been elected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};

use raftwright_backup::{Error, Member, Progress, Settings, upload};
use raftwright_core::{Random, Time};
use raftwright_log::{Log, LogReader, Snapshots};
use raftwright_protocol::backup::{BackupChange, BackupConfig, BackupState};
use raftwright_replica::replica::{BackupNeeds, BackupView, Replica};

use super::Backup;
use super::operator::{Access, Setup};
use super::target::{Remote, Store};
use super::timers::Timers;
use crate::checkers::backups::Claim;
use crate::host::Incoming;
use crate::world::World;

/// The view stalls in one poll out of this many.
const STALL_ONE_IN: u64 = 250;

/// A member's uploader task, which the simulator polls.
#[derive(derive_more::Debug)]
#[debug("Uploader")]
pub(crate) struct Uploader {
    member: Rc<SimulatedMember>,
    task: Pin<Box<dyn Future<Output = ()>>>,
    /// The view is not updated until this simulation time.
    stalls_until: Time,
}

/// The uploader's interface to its member.
struct SimulatedMember {
    setup: Setup,
    sizes: Settings,
    store: Rc<RefCell<Store>>,
    state: RefCell<Option<Arc<BackupState>>>,
    last_view: RefCell<Option<BackupView>>,
    /// Whether `last_view` is current.
    is_leader: Cell<bool>,
    /// Inputs from the uploader that have not been delivered to the member yet.
    outbox: RefCell<Vec<Incoming>>,
    /// The change that the uploader is waiting for.
    change: RefCell<Option<BackupChange>>,
    /// The verified points that the uploader has proposed and the checkers have not seen yet.
    claims: RefCell<Vec<Claim>>,
    /// The tamperings that the current upload knows. See `target.rs`.
    known: Rc<RefCell<BTreeSet<u64>>>,
    progress: RefCell<Option<Progress>>,
    log: LogReader,
    snapshots: Snapshots,
    timers: Rc<Timers>,
    random: RefCell<Random>,
}

impl Uploader {
    /// Creates the uploader of the member on `host`, unless that member has no backup target.
    pub(crate) fn new(backup: &Backup, host: usize, log: &Log, seed: u64) -> Option<Self> {
        let setup = backup.operator.running.get(&host)?.clone();
        setup.local.config()?;
        let member = Rc::new(SimulatedMember {
            setup,
            sizes: backup.sizes.clone(),
            store: Rc::clone(&backup.store),
            state: RefCell::default(),
            last_view: RefCell::default(),
            is_leader: Cell::default(),
            outbox: RefCell::default(),
            change: RefCell::default(),
            claims: RefCell::default(),
            known: Rc::default(),
            progress: RefCell::default(),
            log: log.reader.clone(),
            snapshots: log.snapshots.clone(),
            timers: Rc::default(),
            random: RefCell::new(Random::new(seed ^ backup.salt)),
        });
        let own = Rc::clone(&member);
        let task = Box::pin(async move { upload(&*own).await });
        Some(Self { member, task, stalls_until: Time(0) })
    }

    pub(crate) fn progress(&self) -> Option<Progress> {
        self.member.progress.borrow().clone()
    }

    /// Polls the uploader once. Returns its new inputs for the member, and the milliseconds until
    /// it must be polled again.
    pub(crate) fn run(
        &mut self,
        world: &mut World,
        replica: Option<&Replica>,
    ) -> (Vec<Incoming>, u64) {
        world.advance_target();
        let member = &self.member;
        if world.faults_ended || self.stalls_until <= world.time() {
            let view = replica.and_then(Replica::backup_view);
            member.state.replace(replica.map(Replica::backup_state));
            member.is_leader.set(view.is_some());
            if let Some(view) = view {
                world.checkers.backups.note_time(view.time_ms);
                member.last_view.replace(Some(view));
                if !world.faults_ended && world.random.below(STALL_ONE_IN) == 0 {
                    self.stalls_until = world.time() + world.random.below(8 * world.settings.t);
                    world.count_backup_fault("uploader's view stalls");
                }
            }
        }

        member.timers.advance_to(world.now().0);
        let gap = || member.progress.borrow().as_ref().and_then(|progress| progress.gap);
        let earlier_gap = gap();
        let polled = self.task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending(), "the uploader exited while its member is running");
        if gap().is_some() && gap() != earlier_gap {
            world.checkers.backups.count("gap in the backup");
        }
        world.checkers.backups.claims.append(&mut member.claims.borrow_mut());
        let pause_ms = member.timers.next_in_ms().expect("a pending uploader has a timer set");
        (member.outbox.take(), pause_ms)
    }
}

impl Member for SimulatedMember {
    type Target = Remote;

    fn open(&self, config: &BackupConfig) -> Result<Remote, Error> {
        let is_unshared = self.setup.access == Access::Unshared;
        Ok(Remote {
            store: Rc::clone(&self.store),
            timers: Rc::clone(&self.timers),
            target: if is_unshared { "/unshared".into() } else { config.target.clone() },
            key: if config.key.is_empty() { String::new() } else { self.key() },
            is_denied: self.setup.access == Access::Denied,
            seen: RefCell::default(),
            known: Rc::clone(&self.known),
        })
    }

    fn key(&self) -> String {
        self.setup.local.config().map(|config| config.key.clone()).unwrap_or_default()
    }

    fn settings(&self, config: &BackupConfig) -> Settings {
        let BackupConfig { retention_ms, interval_ms, .. } = *config;
        Settings { retention_ms, interval_ms, ..self.sizes }
    }

    fn state(&self) -> Option<Arc<BackupState>> {
        self.state.borrow().clone()
    }

    fn view(&self) -> Option<BackupView> {
        self.last_view().filter(|_| self.is_leader.get())
    }

    fn last_view(&self) -> Option<BackupView> {
        self.last_view.borrow().clone()
    }

    fn set_needs(&self, needs: BackupNeeds) {
        if self.change.replace(needs.change.clone()) != needs.change
            && let Some(BackupChange::Verify { point: Some(point), .. }) = needs.change
        {
            let known = self.known.borrow().clone();
            self.claims.borrow_mut().push(Claim { term: needs.term, point, known });
        }
        self.outbox.borrow_mut().push(Incoming::BackupNeeds(Box::new(needs)));
    }

    fn log(&self) -> &LogReader {
        &self.log
    }

    fn snapshots(&self) -> &Snapshots {
        &self.snapshots
    }

    /// Always returns `false`. A simulated member stops its uploader by dropping it, as if the
    /// process were killed.
    fn has_stopped(&self) -> bool {
        false
    }

    fn report(&self, progress: Option<&Progress>) {
        if progress.is_none() {
            self.known.borrow_mut().clear();
        }
        self.progress.replace(progress.cloned());
    }

    fn report_check(&self, result: Result<(), String>) {
        self.outbox.borrow_mut().push(Incoming::BackupCheck(result));
    }

    fn now_ms(&self) -> u64 {
        self.timers.now_ms()
    }

    async fn sleep(&self, ms: u64) {
        self.timers.sleep(ms).await;
    }

    fn random(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }
}
