//! Tests that keys survive power cuts and failing disks. Clients put, delete and compact, and the stores
//! are so small that they flush, compact their index and collect garbage all the time.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright::client::{Client, ClientOptions};
use raftwright_protocol::{Address, Consistency, Outcome, fill};
use raftwright_store::{
    Command, Compare, CompareOp, Done, Keys, Query, Range, StoreAnswer, Test, Txn, TxnOp,
};
use raftwright_testkit::e2e::{
    Cluster, Image, Progress, Rng, TIMEOUT, TestDir, Tracer, may_poll_again, require,
};

const WRITERS: u64 = 3;

/// The size of a memtable with the cache that these tests use, in bytes.
const MEMTABLE_BYTES: u64 = 64 << 10;

#[test]
fn power_cuts_lose_no_key() {
    write_keys_during(|cluster, rng, progress| {
        for round in 0..if raftwright_testkit::is_long() { 60 } else { 9 } {
            progress.wait_for_more(10 + rng.below(40));
            let first = rng.below(3) as usize;
            let victims: Vec<_> = (0..=round % 3).map(|next| (first + next) % 3).collect();
            cut_power(cluster, &victims, rng);
        }
    });
}

#[test]
fn failed_syncs_of_the_store_lose_no_key() {
    require(&["strace"]);
    write_keys_during(|cluster, rng, progress| {
        for round in 0..6 {
            let victim = round % 3;
            cluster.servers[victim].kill();
            // The log uses `fdatasync`, so this hits the files of the store and their directory.
            let fault = format!("fsync:error=EIO:when={}+7", 6 + rng.below(12));
            let record = cluster.test_dir.record("strace");
            let command = Tracer::command(&cluster.servers[victim], &fault, &record);
            cluster.servers[victim].start_as(command, &cluster.test_dir);
            progress.wait_for_more(60);
            // Whatever the server has concluded from the failure, the file may be only in the page cache.
            cut_power(cluster, &[victim], rng);
        }
    });
}

fn cut_power(cluster: &mut Cluster, victims: &[usize], rng: &mut Rng) {
    Image::cut(victims.iter().map(|at| &cluster.images[*at]), rng.below(20_000));
    for at in victims {
        cluster.servers[*at].kill();
        cluster.images[*at].mount_anew();
    }
    cluster.start_all();
}

/// Runs `faults` under load, and then compares each member with the acknowledged writes.
fn write_keys_during(faults: impl FnOnce(&mut Cluster, &mut Rng, &Progress)) {
    let mut cluster = Cluster::on_images(TestDir::new(), 3);
    for server in &mut cluster.servers {
        server.add_arguments(&["--cache", "512KiB", "--snapshot-bytes", "1MiB"]);
    }
    cluster.start_all();
    cluster.leader();
    let (ports, progress, stop) = (cluster.running(), Progress::default(), AtomicBool::new(false));
    let writers = thread::scope(|scope| {
        let (ports, progress, stop) = (&ports, &progress, &stop);
        let start = |number| scope.spawn(move || Writer::new(number, ports).run(progress, stop));
        let threads: Vec<_> = (0..WRITERS).map(start).collect();
        {
            let _stops = scopeguard::guard((), |()| stop.store(true, Ordering::Relaxed));
            faults(&mut cluster, &mut Rng::new(), progress);
            progress.wait_for_more(30);
        }
        Vec::from_iter(threads.into_iter().map(|it| it.join().expect("no panic in the writer")))
    });

    let written: u64 = writers.iter().map(|writer| writer.bytes).sum();
    let expected: BTreeMap<_, _> = writers.into_iter().flat_map(|writer| writer.keys).collect();
    for port in ports {
        let client = connect(&[port]);
        assert!(read_all(&client) == expected, "the member at :{port} has other keys");
        // Without LSM compaction and value-log GC, there would be a file per flush, and all values.
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let files = client.status().wait().expect("a status").stats.files.expect("files").stats;
            let has_merged = (1..written / MEMTABLE_BYTES / 8).contains(&files.index_files);
            if has_merged && files.value_log_bytes < written / 2 {
                break;
            }
            assert!(may_poll_again(deadline), "after {written} bytes: {files:?}");
        }
    }
}

fn connect(ports: &[u16]) -> Client {
    let endpoints: Vec<_> = ports.iter().map(|port| Address::local(*port)).collect();
    Client::new(endpoints, fill!(ClientOptions { timeout: Duration::from_secs(20) }))
        .expect("a client")
}

fn read_all(client: &Client) -> BTreeMap<Bytes, Bytes> {
    let (mut keys, mut next) = (BTreeMap::new(), Some(Range::of(Keys::prefix("key/"))));
    while let Some(range) = next {
        let read = client.read(Query::Range(range.clone()).encode(), Consistency::Linearizable);
        let answer = StoreAnswer::decode(&read.wait().expect("a read").response);
        let Ok(StoreAnswer::Range { revision, found }) = answer else { panic!("{answer:?}") };
        for record in &found.records {
            keys.insert(
                Bytes::copy_from_slice(record.key()),
                Bytes::copy_from_slice(record.value()),
            );
        }
        next = range.rest(revision, &found);
    }
    keys
}

/// A client that changes its own keys, and knows what they must be.
struct Writer {
    number: u64,
    client: Client,
    rng: Rng,
    keys: BTreeMap<Bytes, Bytes>,
    /// The total size of the values that it has written.
    bytes: u64,
}

impl Writer {
    fn new(number: u64, ports: &[u16]) -> Self {
        Self { number, client: connect(ports), rng: Rng::new(), keys: BTreeMap::new(), bytes: 0 }
    }

    fn run(mut self, progress: &Progress, stop: &AtomicBool) -> Self {
        for count in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let changes = self.draw_changes();
            let revision = self.commit(count, changes);
            progress.add(1);
            if self.number == 0 && count % 4 == 3 {
                // A compaction that fails is made up for by the next one.
                let _compacted = self.client.write(Command::Compact(revision).encode()).wait();
            }
        }
        self
    }

    /// Draws puts and deletions, and applies them to the expected keys.
    fn draw_changes(&mut self) -> Vec<TxnOp> {
        let mut changes = BTreeMap::new();
        for _ in 0..=self.rng.below(12) {
            let key = Bytes::from(format!("key/{}/{:02}", self.number, self.rng.below(60)));
            if self.rng.below(5) == 0 {
                self.keys.remove(&key);
                changes.insert(key.clone(), TxnOp::Delete(Keys::One(key)));
            } else {
                let length = [8, 100, 9000, 20_000][self.rng.below(4) as usize];
                let value = Bytes::from(vec![self.rng.below(256) as u8; length]);
                self.bytes += length as u64;
                self.keys.insert(key.clone(), value.clone());
                changes.insert(key.clone(), TxnOp::Put(key, value));
            }
        }
        changes.into_values().collect()
    }

    /// Repeats the writer's transaction number `count` until it has been applied, and returns the
    /// revision. A counter keeps it from being applied twice, and reveals a lost predecessor.
    fn commit(&self, count: u64, mut success: Vec<TxnOp>) -> u64 {
        let counter = Bytes::from(format!("counter/{}", self.number));
        success.push(TxnOp::Put(counter.clone(), Bytes::new()));
        let command = Command::Txn(Txn {
            compares: vec![Compare {
                key: counter.clone(),
                test: Test::Version(CompareOp::Equal, count),
            }],
            success,
            failure: vec![TxnOp::Get(Range::of(Keys::One(counter)))],
        });
        let (began, mut may_be_applied) = (Instant::now(), false);
        loop {
            match self.client.write(command.encode()).wait() {
                Ok(written) => match StoreAnswer::decode(&written.response) {
                    Ok(StoreAnswer::Txn { revision, succeeded: true, .. }) => return revision,
                    Ok(StoreAnswer::Txn { revision, done, .. }) if may_be_applied => {
                        let [Done::Got(found)] = &done[..] else { panic!("{done:?}") };
                        assert_eq!(found.records[0].version(), count + 1, "a write was lost");
                        return revision;
                    }
                    other => panic!("transaction {count} has found a wrong counter: {other:?}"),
                },
                Err(error) => {
                    may_be_applied |= error.outcome == Outcome::Unknown;
                    assert!(began.elapsed() < TIMEOUT, "{error}");
                }
            }
        }
    }
}
