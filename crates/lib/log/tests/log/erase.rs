//! Tests the erasure of compacted entries from the files of the log.

use std::error::Error;

use raftwright_core::{Index, LogId, Term};
use raftwright_log::{DataDir, Kind, Log, Options, Write, encode_entry};
use raftwright_testkit::log::model::vote;
use raftwright_testkit::log::{Crash, MemDisk, Random, format, open_with, read_after, small};

const SECRET: &[u8] = b"the old password";

struct Member {
    dir: DataDir,
    log: Log,
    /// The last entry that was acknowledged.
    last: u64,
}

impl Member {
    fn open(disk: &MemDisk, seed: u64) -> Self {
        let (dir, log) = open_with(disk, Options { spares: 2, ..small(seed) }).unwrap();
        Self { dir, last: log.recovered.last_index.0, log }
    }

    /// Has the secret in its current segment, in older ones, and in recycled spares.
    fn with_secrets(disk: &MemDisk) -> Self {
        let mut member = Self::open(disk, 1);
        member.log.writer.write(&[vote(1, Some(1))]).unwrap();
        for _ in 0..20 {
            member.append(&SECRET.repeat(800)).unwrap();
        }
        member.compact(12).unwrap();
        member
    }

    fn append(&mut self, payload: &[u8]) -> Result<(), Box<dyn Error>> {
        let first = Index(self.last + 1);
        let entries = vec![encode_entry(first, Term(1), Kind::COMMAND, &[payload])];
        let write = Write { first, count: 1, entries, commit_hint: first, ..Write::default() };
        self.last = self.log.writer.write(&[write])?.0;
        Ok(())
    }

    fn compact(&mut self, index: u64) -> Result<(), Box<dyn Error>> {
        let (id, snapshots) = (LogId::new(index, 1), self.dir.snapshots().unwrap());
        if !snapshots.list()?.contains(&id) {
            snapshots.write(id, b"own", Vec::new(), |to| to.write_all(&[7; 200]))?;
        }
        self.log.writer.compact(id, 0);
        Ok(())
    }

    /// Does what a server does. A busy one writes entries instead of attestations.
    fn erase(&mut self, is_busy: bool) -> Result<(), Box<dyn Error>> {
        let spares = self.log.spares.clone();
        spares.mark_stale();
        for _ in 0..10 {
            spares.remove_stale()?;
            if !spares.has_stale_files()? {
                return Ok(());
            }
            if let Some(bytes) = spares.needed_spare_bytes() {
                spares.make(bytes)?;
            }
            if is_busy {
                self.append(b"beer")?;
            } else {
                self.log.writer.attest()?;
            }
            if let Some(end) = spares.stale_end() {
                self.compact(end.0)?;
            }
        }
        panic!("the erasure does not end");
    }
}

fn has_secret(disk: &MemDisk) -> bool {
    let text = str::from_utf8(SECRET).unwrap();
    format::segments(disk).iter().any(|it| String::from_utf8_lossy(&disk.read(it)).contains(text))
}

#[test]
fn an_erasure_loses_nothing_in_a_crash_and_leaves_no_secret_when_it_ends() {
    for is_busy in [false, true] {
        for operations in 0.. {
            let disk = MemDisk::default();
            let mut member = Member::with_secrets(&disk);
            disk.cut_after(operations);
            let is_erased = member.erase(is_busy).is_ok();
            let acknowledged = member.last;
            drop(member);
            for crash in [Crash::Process, Crash::PowerNothing, Crash::PowerTorn(512)] {
                let disk = disk.crash(crash, &mut Random(operations));
                assert!(!is_erased || !has_secret(&disk), "{operations} {crash:?}");
                let mut member = Member::open(&disk, 2);
                assert!(member.last >= acknowledged, "{operations} {crash:?}");
                let start = member.log.recovered.start.index;
                let entries = read_after(&member.log, start, Index(member.last));
                assert_eq!(start.0 + entries.len() as u64, member.last);
                if crash == Crash::PowerNothing {
                    member.erase(is_busy).unwrap();
                    assert!(!has_secret(&disk), "{operations}");
                }
            }
            if is_erased {
                break;
            }
        }
    }
}

#[test]
fn a_log_without_new_entries_can_be_erased_again() {
    let disk = MemDisk::default();
    let mut member = Member::with_secrets(&disk);
    for _ in 0..3 {
        member.erase(false).unwrap();
    }
    drop(member);
    let member = Member::open(&disk.crash(Crash::PowerNothing, &mut Random(1)), 2);
    assert_eq!((member.log.recovered.start, member.last), (LogId::new(20, 1), 20));
}

#[test]
fn a_restart_has_its_spare_if_the_disk_fills_up_during_an_erasure() {
    let disk = MemDisk::default();
    let mut member = Member::with_secrets(&disk);
    // Start another segment, whose header records the compaction.
    for _ in 0..4 {
        member.append(&[1; 12_000]).unwrap();
    }
    member.log.spares.mark_stale();
    member.log.spares.remove_stale().unwrap();
    disk.set_free(Some(0));
    assert!(member.erase(false).is_err());
    drop(member);
    let disk = disk.crash(Crash::Process, &mut Random(1));
    disk.set_free(Some(16 << 10));
    assert_eq!(Member::open(&disk, 2).last, 24);
}
