//! Runs the production backup uploader for a simulated member, in place of the uploader thread.
//!
//! The uploader learns about its member through a [`BackupView`]. The simulator sometimes stops
//! updating that view, as would happen if the member's event loop hung. The uploader of a deposed
//! leader then keeps running long after another member has been elected.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use raftwright_backup::{Leader, Progress, upload};
use raftwright_core::{Random, Time};
use raftwright_log::{LogReader, Snapshots};
use raftwright_server::replica::{BackupNeeds, BackupView};

use super::Backup;
use super::target::Remote;
use super::timers::Timers;
use crate::world::World;

/// The view stalls in one poll out of this many.
const STALL_ONE_IN: u64 = 150;

/// A member's uploader task, which the simulator polls.
#[derive(derive_more::Debug)]
#[debug("Uploader")]
pub(crate) struct Uploader {
    member: Rc<Member>,
    task: Pin<Box<dyn Future<Output = ()>>>,
    /// The view is not updated until this simulation time.
    stalls_until: Time,
}

/// The uploader's interface to its member.
struct Member {
    view: Cell<Option<BackupView>>,
    /// Requests from the uploader that have not been delivered to the member yet.
    needs: RefCell<Vec<BackupNeeds>>,
    progress: RefCell<Option<Progress>>,
    log: LogReader,
    snapshots: Snapshots,
    timers: Rc<Timers>,
    random: RefCell<Random>,
}

impl Uploader {
    pub(crate) fn new(backup: &Backup, log: LogReader, snapshots: Snapshots, seed: u64) -> Self {
        let member = Rc::new(Member {
            view: Cell::default(),
            needs: RefCell::default(),
            progress: RefCell::default(),
            log,
            snapshots,
            timers: Rc::default(),
            random: RefCell::new(Random::new(seed)),
        });
        let (own, Backup { settings, bucket }) = (Rc::clone(&member), backup.clone());
        let target = Remote { bucket, timers: Rc::clone(&member.timers) };
        let task = Box::pin(async move { upload(&*own, &target, &settings).await });
        Self { member, task, stalls_until: Time(0) }
    }

    pub(crate) fn progress(&self) -> Option<Progress> {
        self.member.progress.borrow().clone()
    }

    /// Polls the uploader once. Returns its new requests to the member, and the milliseconds until
    /// it must be polled again.
    pub(crate) fn run(
        &mut self,
        world: &mut World,
        view: Option<BackupView>,
    ) -> (Vec<BackupNeeds>, u64) {
        world.advance_target();
        if world.faults_ended || self.stalls_until <= world.time() {
            self.member.view.set(view);
            world.checkers.note_backup_view(view);
            if !world.faults_ended && view.is_some() && world.random.below(STALL_ONE_IN) == 0 {
                self.stalls_until = world.time() + world.random.below(8 * world.settings.t);
                *world.injected_faults.kinds.entry("uploader's view stalls").or_default() += 1;
            }
        }

        self.member.timers.advance_to(world.now().0);
        let gap = self.progress().and_then(|progress| progress.gap);
        let polled = self.task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(polled.is_pending(), "the uploader exited while its member is running");
        if self.progress().is_some_and(|progress| progress.gap != gap && progress.gap.is_some()) {
            world.checkers.backups.count("gap in the backup");
        }
        (
            self.member.needs.take(),
            self.member.timers.next_in_ms().expect("a pending uploader has a timer set"),
        )
    }
}

impl World {
    /// Applies the writes that have reached the backup target, and checks the backup after each
    /// one.
    pub(crate) fn advance_target(&mut self) {
        let Some(Backup { settings, bucket }) = self.backup.clone() else { return };
        let bucket = &mut *bucket.borrow_mut();
        while let Some(effect) = bucket.advance(self.clock.now(), !self.faults_ended) {
            self.trace(format_args!("the backup target {effect}"));
            self.checkers.check_backup_change(bucket, &effect, settings.retention_ms);
        }
        for fault in bucket.faults.drain(..) {
            self.trace(format_args!("backup fault: {fault}"));
            *self.injected_faults.kinds.entry(fault).or_default() += 1;
        }
    }
}

impl Leader for Member {
    fn view(&self) -> Option<BackupView> {
        self.view.get()
    }

    fn set_needs(&self, needs: BackupNeeds) {
        self.needs.borrow_mut().push(needs);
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
        self.progress.replace(progress.cloned());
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
