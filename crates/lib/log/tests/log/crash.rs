//! Randomized tests with many crashes and failed fsyncs. Recovery must find all acknowledged
//! writes. It may also find unacknowledged writes, but only in order and without gaps. Some tests
//! cover data that is in the page cache but not on disk.
//!
//! The tests in `enumerate/` complement these by building every state that a crash can leave.

use raftwright_core::{Index, NodeId};
use raftwright_log::{Log, OpenError, PeerBoot, Write};
use raftwright_testkit::log::model::Model;
use raftwright_testkit::log::{Crash, MemDisk, Random, format, open, open_with, read_all, small};

const CRASHES: [Crash; 4] =
    [Crash::Process, Crash::PowerNothing, Crash::PowerTorn(512), Crash::PowerTorn(4096)];

/// The acknowledged data, and the writes that were in progress when the machine crashed.
#[derive(Clone, Debug, Default)]
struct Promise {
    acked: Model,
    attempted: Model,
    writes: Vec<Write>,
    /// The boot epoch of the last startup that another server may know about.
    epoch: u64,
}

impl Promise {
    /// Writes a random group commit. Returns false if the machine crashed during the write.
    fn write(&mut self, log: &mut Log, random: &mut Random) -> bool {
        self.acked.clone_from(&self.attempted);
        let count = 1 + random.below(3);
        self.writes = (0..count).map(|_| self.attempted.random_write(random, 6000)).collect();
        if log.writer.write(&self.writes).is_err() {
            assert!(log.writer.write(&[]).is_err(), "a failed writer does not work again");
            return false;
        }
        self.acked.clone_from(&self.attempted);
        self.writes.clear();
        !random.chance(3) || log.writer.attest().is_ok()
    }

    /// Checks the recovered log against the promise. From then on, all recovered data counts as
    /// acknowledged.
    fn check_and_renew(&mut self, log: &Log) {
        let recovered = &log.recovered;
        assert!(recovered.boot.epoch > self.epoch, "two starts have the same number");
        self.epoch = recovered.boot.epoch;
        let votes = [self.acked.hard_state, self.attempted.hard_state];
        assert!(votes.contains(&recovered.hard_state), "{recovered:?} of {votes:?}");
        let peers = [&self.acked.peers, &self.attempted.peers];
        assert!(peers.contains(&&recovered.peers));
        let entries: Vec<_> = read_all(log, recovered.last_index)
            .iter()
            .map(|entry| (entry.term, entry.kind, entry.payload.to_vec()))
            .collect();
        let allowed = self.acked.steps(&self.writes);
        assert!(
            allowed.contains(&entries),
            "recovered {} entries; acknowledged {}, attempted {}",
            entries.len(),
            self.acked.last(),
            self.attempted.last()
        );
        let hint = usize::try_from(recovered.commit_hint.0).unwrap();
        assert_eq!(
            entries[..hint],
            self.attempted.entries[..hint],
            "the commit hint covers wrong entries"
        );
        self.acked.hard_state = recovered.hard_state;
        self.acked.peers.clone_from(&recovered.peers);
        self.acked.commit = self.acked.commit.max(hint as u64);
        self.acked.entries = entries;
        self.acked.commit = self.acked.commit.min(self.acked.last());
        self.attempted.clone_from(&self.acked);
        self.writes.clear();
        self.acked.check_recovered(recovered);
    }
}

/// Set `RAFT_LOG_SEED` to run a single seed.
#[test]
fn acknowledged_data_survives_many_crashes_and_failed_syncs() {
    let seeds = match std::env::var("RAFT_LOG_SEED") {
        Ok(seed) => vec![seed.parse().expect("RAFT_LOG_SEED is a number")],
        Err(_) if raftwright_testkit::is_long() => {
            raftwright_testkit::seeds(1000).map(|seed| seed + 1).collect()
        }
        Err(_) => (1..=raftwright_testkit::sample(40)).collect::<Vec<u64>>(),
    };
    for seed in seeds {
        println!(
            "RAFT_LOG_SEED={seed} cargo test -p raftwright-log --test log acknowledged_data_survives"
        );
        let mut random = Random(seed);
        let mut disk = MemDisk::default();
        let mut promise = Promise::default();
        for life in 0..30 {
            match random.below(3) {
                0 => disk.cut_after(random.below(40)),
                1 => disk.fail_sync_after(random.below(12)),
                _ => {}
            }
            match open(&disk, random.next_u64()) {
                Ok((_dir, mut log)) => {
                    promise.check_and_renew(&log);
                    let calls = random.below(20);
                    while promise.write(&mut log, &mut random) && !random.chance(calls + 1) {}
                }
                Err(OpenError::Io { .. }) => {}
                Err(error) => panic!("life {life}: {error}"),
            }
            let crash = CRASHES[usize::try_from(random.below(4)).unwrap()];
            disk = disk.crash(crash, &mut random);
        }
        let segments = disk.names().iter().filter(|name| name.starts_with("wal/")).count();
        let bytes: usize =
            promise.acked.entries.iter().map(|(_, _, payload)| payload.len() + 40).sum();
        assert!(segments < 12 + bytes / 5_000, "{segments} segments for {bytes} bytes");
    }
}

/// A commit whose fsync failed is still in the page cache, so the next process reads it and
/// continues from there. The kernel considers those pages clean, so the process must write the data
/// again to make it durable (rule R12 in `docs/learn/paper-to-code.md`).
#[test]
fn a_restart_makes_data_of_the_page_cache_durable() {
    let mut random = Random(1);
    let disk = MemDisk::default();
    let (dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[raftwright_testkit::log::model::entries(1, 3, 1, 100)]).unwrap();
    disk.fail_sync_after(0);
    assert!(log.writer.write(&[raftwright_testkit::log::model::entries(4, 2, 1, 100)]).is_err());
    drop((dir, log));

    let disk = disk.crash(Crash::Process, &mut random);
    let (dir, log) = open(&disk, 2).unwrap();
    assert_eq!(log.recovered.last_index, Index(5));
    drop((dir, log));

    let disk = disk.crash(Crash::PowerNothing, &mut random);
    let (_dir, log) = open(&disk, 3).unwrap();
    assert_eq!(log.recovered.last_index, Index(5));
}

/// The process exits while the header of the new segment is only in the page cache. The old segment
/// then holds the only durable copy of the data, so it must not be recycled yet.
#[test]
fn a_new_segment_frees_no_segments_before_it_is_durable() {
    let mut random = Random(1);
    for failing in 0..8 {
        let disk = MemDisk::default();
        let (dir, mut log) = open(&disk, 1).unwrap();
        log.writer.write(&[raftwright_testkit::log::model::entries(1, 3, 1, 100)]).unwrap();
        log.writer.attest().unwrap();
        drop((dir, log));

        disk.fail_sync_after(failing);
        let failed = open(&disk, 2).is_err();
        let disk = disk.crash(Crash::Process, &mut random);
        let whole = disk.fork();
        let before = whole.operations();
        drop(open(&whole, 3).unwrap());
        for cut in 0..whole.operations() - before {
            let disk = disk.fork();
            disk.cut_after(cut);
            assert!(open(&disk, 3).is_err());
            let disk = disk.crash(Crash::PowerNothing, &mut random);
            let (_dir, log) = open(&disk, 4).unwrap();
            let case = format!("sync {failing} ({failed}), cut {cut}");
            assert_eq!(log.recovered.last_index, Index(3), "{case}");
        }
    }
}

/// The blocks that a startup copies into a new segment must not count as proof that this segment is
/// durable, because its header may be only in the page cache.
#[test]
fn blocks_copied_at_startup_do_not_prove_that_their_segment_is_durable() {
    let mut random = Random(1);
    for failing in 0..10 {
        let disk = MemDisk::default();
        let large = raftwright_log::Options { segment_bytes_start: 256 << 10, ..small(1) };
        let large = raftwright_log::Options { segment_bytes_max: 256 << 10, ..large };
        let (dir, mut log) = open_with(&disk, large).unwrap();
        for index in 1..=9 {
            log.writer
                .write(&[raftwright_testkit::log::model::entries(index, 1, 1, 3000)])
                .unwrap();
        }
        drop((dir, log));
        // The copied blocks fill only a small part of the old segment, but a large part of the new,
        // smaller segment.
        disk.fail_sync_after(failing);
        let failed = open(&disk, 2).is_err();
        let disk = disk.crash(Crash::Process, &mut random);
        drop(open(&disk, 3).unwrap());
        let disk = disk.crash(Crash::PowerNothing, &mut random);
        let (_dir, log) = open(&disk, 4)
            .unwrap_or_else(|error| panic!("sync {failing} failed ({failed}): {error}"));
        assert_eq!(log.recovered.last_index, Index(9));
    }
}

/// A crash tore the second copy of a segment's header, and the segment became a spare. When the
/// segment is reused, another crash may tear the first copy. At least one copy must be valid at all
/// times.
#[test]
fn a_torn_copy_of_a_header_is_cleared_before_its_segment_is_used_again() {
    let peers = |epoch| {
        let peer = |id| PeerBoot { id: NodeId(id), incarnation: 3, epoch, nonce: id };
        Write { peers: Some((1..=40).map(peer).collect()), ..Write::default() }
    };
    let before = MemDisk::default();
    let (dir, mut log) = open(&before, 1).unwrap();
    log.writer.write(&[peers(1), raftwright_testkit::log::model::entries(1, 3, 1, 100)]).unwrap();
    drop((dir, log));
    let node = before.read("NODE");
    drop(open(&before, 2).unwrap());
    before.put("NODE", node);
    before.corrupt("wal/01.seg", |segment| {
        format::flip(segment, format::PAGE);
        let attest = format::blocks(segment).last().unwrap().offset;
        segment[attest..].fill(0);
    });
    let mut taken = false;
    for cut in 0..60 {
        let (mut random, disk) = (Random(cut), before.fork());
        let (dir, mut log) = open(&disk, 3).unwrap();
        log.writer.write(&[peers(2)]).unwrap();
        disk.cut_after(cut);
        let mut last = 3;
        while log
            .writer
            .write(&[raftwright_testkit::log::model::entries(last + 1, 1, 1, 7000)])
            .is_ok()
        {
            last += 1;
        }
        drop((dir, log));
        taken |= format::segments(&disk).last().is_some_and(|name| name == "wal/01.seg");
        for _ in 0..8 {
            let disk = disk.crash(Crash::PowerTorn(512), &mut random);
            let (_dir, log) = open(&disk, 4).unwrap_or_else(|error| panic!("cut {cut}: {error}"));
            assert!(log.recovered.last_index >= Index(last), "cut {cut}");
        }
    }
    assert!(taken, "the segment was not reused");
}
