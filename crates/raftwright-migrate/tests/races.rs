//! Tests of standby races that are too rare for the simulator to find. In each, something happens
//! while a connection to the source is being opened.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::pending;

use bytes::Bytes;
use futures_util::FutureExt;
use raftwright_migrate::{
    self as migrate, Cluster, Error, Operator, Probe, Progress, Records, Snapshot, Source,
    StopCommand,
};
use raftwright_server::{Entry, LogId, Output, Queries, StateMachine};
use raftwright_store::standby::{Phase, Step, stage_record};
use raftwright_store::{Command, Keys, Record, RecordMeta, Store};

/// The source's cluster ID, and the epoch of the first fence when the clock reads 0.
const SOURCE: u64 = 7;
const FENCED: u64 = 2;

/// A standby, and an idle source at revision 2. Time does not pass.
struct Pair {
    standby: RefCell<Store>,
    source_id: u64,
    fences: RefCell<BTreeSet<u64>>,
}

struct NoRecords;

impl Pair {
    fn new(source_id: u64) -> Self {
        let pair = Self { standby: RefCell::default(), source_id, fences: RefCell::default() };
        pair.apply(Step::Begin);
        pair
    }

    /// Returns a standby whose cutover has begun.
    fn fencing() -> Self {
        let pair = Self::new(SOURCE);
        pair.import();
        pair.apply(Step::Users(1));
        pair.apply(Step::Fence { epoch: FENCED - 1 });
        pair
    }

    fn import(&self) {
        let mut bytes = Vec::new();
        stage_record(
            &mut bytes,
            &Record::checked(b"a", b"", RecordMeta::created_at(2)).expect("a record"),
        );
        self.apply(Step::Import { after: 0, source: SOURCE, compacted: 1, bytes: bytes.into() });
    }

    fn apply(&self, step: Step) {
        self.write(Command::Standby(step).encode()).now_or_never();
    }
}

#[test]
fn each_attempt_has_a_fence_of_its_own() {
    // Each attempt needs its own fence, because the first cutover command may still be running, and
    // may set its fence again after someone has disarmed it.
    let pair = &Pair::fencing();
    let waits = migrate::cutover(pair, async || Ok(pair), pair).now_or_never().is_none();
    assert!(waits && pair.standby.borrow().standby().expect("a standby").phase == Phase::Stopping);
    assert_eq!(pair.fences.take(), [FENCED + 3].into());
}

#[test]
fn an_abort_leaves_the_fence_of_a_later_cutover() {
    let pair = &Pair::fencing();
    let connect = async || {
        pair.apply(Step::Fence { epoch: FENCED + 1 });
        pair.fences.replace([FENCED, FENCED + 2].into());
        Ok(pair)
    };
    assert_eq!(migrate::abort(pair, connect).now_or_never(), Some(Ok(1)));
    assert_eq!(pair.fences.take(), [FENCED + 2].into());
}

#[test]
fn a_source_that_is_replaced_right_after_the_first_import_is_not_read() {
    let (pair, logged) = (&Pair::new(SOURCE + 1), RefCell::new(None));
    let connect = async || {
        pair.import();
        Ok(pair)
    };
    migrate::follow(pair, connect, |error| *logged.borrow_mut() = Some(error.clone()))
        .now_or_never();
    assert_eq!(logged.take(), Some(Error::OtherSource { found: SOURCE + 1, wanted: SOURCE }));
}

impl Cluster for Pair {
    async fn write(&self, command: Bytes) -> Result<Bytes, Error> {
        let output = &mut Output::default();
        let entry = Entry::new(LogId::new(1, 1), command, output);
        Ok(self.standby.borrow_mut().apply(entry).expect("no error"))
    }

    async fn read(&self, query: Bytes) -> Result<Bytes, Error> {
        // Simulate a leader that copies the users as soon as it is asked to.
        self.apply(Step::Users(1));
        Ok(self.standby.borrow().query(&query))
    }

    async fn sleep(&self, _: u64) {
        pending().await
    }

    fn date_ms(&self) -> u64 {
        0
    }
}

impl Operator for Pair {
    fn report(&self, _: Progress) {}

    async fn probe(&self, _: &str) -> Probe {
        Probe::Accepts
    }

    fn max_pause_ms(&self) -> u64 {
        migrate::MAX_PAUSE_MS
    }

    async fn check_servers(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn find_answer(&self, _: u64) -> Result<Option<String>, Error> {
        Ok(None)
    }

    fn stop_source(&self) -> StopCommand {
        StopCommand::Manual
    }
}

impl Source for &Pair {
    async fn revision(&self) -> Result<(u64, u64), Error> {
        Ok((self.source_id, 2))
    }

    async fn snapshot(&self) -> Result<impl Snapshot, Error> {
        Err::<NoRecords, _>(Error::Source("a snapshot was asked for".into()))
    }

    async fn watch(&self, _: u64) -> Result<impl Records, Error> {
        Ok(NoRecords)
    }

    async fn compacted_above(&self, _: u64) -> Result<Option<u64>, Error> {
        Ok(None)
    }

    async fn range(&self, _: Keys, _: u64, _: u64) -> Result<Vec<Record>, Error> {
        Ok(Vec::from_iter(Record::checked(b"a", b"", RecordMeta::created_at(2))))
    }

    async fn leases(&self) -> Result<Vec<u64>, Error> {
        Ok(Vec::new())
    }

    async fn ttls_ms(&self, _: &[u64]) -> Result<Vec<u64>, Error> {
        Ok(Vec::new())
    }

    async fn users_version(&self) -> Result<Option<u64>, Error> {
        Ok(Some(1))
    }

    async fn fences(&self) -> Result<Vec<u64>, Error> {
        Ok(self.fences.borrow().iter().copied().collect())
    }

    async fn set_fence(&self, id: u64, is_on: bool) -> Result<(), Error> {
        let mut fences = self.fences.borrow_mut();
        _ = if is_on { fences.insert(id) } else { fences.remove(&id) };
        Ok(())
    }

    async fn peer_addresses(&self) -> Result<Vec<String>, Error> {
        self.addresses().await
    }

    async fn addresses(&self) -> Result<Vec<String>, Error> {
        Ok(vec!["a:1".into()])
    }
}

impl Records for NoRecords {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        pending().await
    }
}

impl Snapshot for NoRecords {
    fn compacted(&self) -> u64 {
        1
    }

    async fn copy_users(&self) -> Result<(), Error> {
        pending().await
    }
}
