//! Tests writing, reading, transferring and removing snapshot files, and detecting their
//! corruption.

use std::io::Read;

use raftwright_core::LogId;
use raftwright_log::{
    DataDir, InspectedSnapshot, ReadProgress, SnapshotError, SnapshotInfo, SnapshotReader,
    Snapshots,
};
use raftwright_testkit::log::{Crash, MemDisk, Random, open, state_file};

const OWN: &[u8] = b"sessions and members";
const MIB: usize = 1 << 20;

/// A state machine's data: the bytes in the snapshot itself, and the contents of the state files
/// that the snapshot lists.
struct State {
    bytes: Vec<u8>,
    files: Vec<Vec<u8>>,
}

fn bytes(length: usize, seed: u64) -> Vec<u8> {
    let mut random = Random(seed);
    (0..length).map(|_| random.next_u64().to_le_bytes()[0]).collect()
}

/// Returns a random state of `length` bytes, with state files of the given lengths.
fn state(length: usize, files: &[usize]) -> State {
    let random = |length: &usize| bytes(*length, *length as u64 + 1);
    State { bytes: random(&length), files: files.iter().map(random).collect() }
}

fn new() -> (MemDisk, DataDir, Snapshots) {
    let disk = MemDisk::default();
    let (dir, log) = open(&disk, 1).unwrap();
    drop(log);
    let snapshots = dir.snapshots().unwrap();
    (disk, dir, snapshots)
}

fn again(disk: &MemDisk) -> (DataDir, Snapshots) {
    let dir = DataDir::open(std::sync::Arc::new(disk.clone()), raftwright_testkit::log::holder())
        .unwrap();
    let snapshots = dir.snapshots().unwrap();
    (dir, snapshots)
}

fn write(snapshots: &Snapshots, id: LogId, state: &State) -> Result<SnapshotInfo, SnapshotError> {
    let dir = snapshots.state_files();
    let files = state.files.iter().map(|bytes| state_file(&dir, None, bytes).unwrap()).collect();
    snapshots.write(id, OWN, files, |to| {
        state.bytes.chunks(1000).try_for_each(|chunk| to.write_all(chunk))
    })
}

fn read(snapshot: &SnapshotReader) -> Result<(Vec<u8>, Vec<u8>), String> {
    let mut contents = snapshot.contents().map_err(|error| error.to_string())?;
    let mut state = Vec::new();
    contents.read_to_end(&mut state).map_err(|error| error.to_string())?;
    Ok((contents.take_server_bytes(), state))
}

fn check(snapshots: &Snapshots, id: LogId, state: &State) {
    check_contents(&snapshots.open(id).unwrap(), state);
}

fn check_contents(snapshot: &SnapshotReader, state: &State) {
    snapshot.verify().unwrap();
    let (own, found) = read(snapshot).unwrap();
    assert!(own == OWN && found == state.bytes, "the contents changed");
    assert_eq!(snapshot.state_bytes(), found.len() as u64);
    let listed = snapshot.state_files().unwrap();
    let found = listed.iter().map(|it| it.file.read(0, it.file.bytes() as usize).unwrap());
    assert!(found.eq(state.files.iter().cloned()), "the state files changed");
}

fn files(disk: &MemDisk) -> Vec<String> {
    let names = disk.names().into_iter();
    names.filter_map(|name| name.strip_prefix("snap/").map(str::to_owned)).collect()
}

#[test]
fn a_snapshot_is_read_as_written() {
    let (_disk, _dir, snapshots) = new();
    let states = [
        state(0, &[]),
        state(10, &[1, 3000]),
        state(MIB, &[]),
        state(MIB + 1, &[MIB]),
        state(3 * MIB + 17, &[3 * MIB + 17]),
    ];
    for (index, state) in (1..).zip(&states) {
        write(&snapshots, LogId::new(index, 2), state).unwrap();
        check(&snapshots, LogId::new(index, 2), state);
    }
    let ids: Vec<LogId> = (1..=5).rev().map(|index| LogId::new(index, 2)).collect();
    assert_eq!(snapshots.list().unwrap(), ids);
}

#[test]
fn pruning_keeps_the_two_newest_snapshots_and_open_ones() {
    let (disk, _dir, snapshots) = new();
    let next = |index| {
        let info = write(&snapshots, LogId::new(index, 1), &state(500, &[])).unwrap();
        snapshots.prune(info.id).unwrap();
    };
    (1..=3).for_each(next);
    assert_eq!(files(&disk), ["2-1", "3-1"]);
    let open = snapshots.open(LogId::new(2, 1)).unwrap();
    next(9);
    assert_eq!(read(&open).unwrap().1.len(), 500, "an open snapshot can still be read");
    write(&snapshots, LogId::new(1, 1), &state(500, &[])).unwrap();
    snapshots.prune(LogId::new(9, 1)).unwrap();
    assert_eq!(files(&disk), ["2-1", "3-1", "9-1"], "an open snapshot protects no older one");
    drop(open);
    snapshots.prune(LogId::new(9, 1)).unwrap();
    assert_eq!(files(&disk), ["3-1", "9-1"]);
}

/// Pruning must keep everything that a newer or a received snapshot needs.
#[test]
fn pruning_keeps_newer_corrupt_and_unfinished_snapshots() {
    let (disk, _dir, snapshots) = new();
    for index in 1..=4 {
        write(&snapshots, LogId::new(index, 1), &state(10, &[])).unwrap();
    }
    disk.corrupt("snap/2-1", |bytes| *bytes.last_mut().unwrap() ^= 1);
    let prune_meanwhile = |_: &mut dyn std::io::Write| {
        snapshots.prune(LogId::new(3, 1)).unwrap();
        assert_eq!(snapshots.list().unwrap().len(), 4, "2-1 may be damaged, so 1-1 is kept");
        Ok(())
    };
    snapshots.write(LogId::new(3, 2), OWN, Vec::new(), prune_meanwhile).unwrap();
    disk.take_away("snap/2-1");
    disk.take_away("snap/1-1");
    disk.put("snap/notes", vec![1]);
    disk.put("snap/7-7-00000000.recv", vec![1]);
    snapshots.prune(LogId::new(3, 2)).unwrap();
    assert_eq!(files(&disk), ["3-1", "3-2", "4-1", "notes"]);
}

/// Deleting the state files would destroy the snapshot for good, and the log no longer contains the
/// entries that it covers.
#[test]
fn pruning_keeps_the_files_of_a_snapshot_that_cannot_be_read() {
    let (disk, _dir, snapshots) = new();
    let state = state(5, &[10]);
    for index in 1..=3 {
        write(&snapshots, LogId::new(index, 1), &state).unwrap();
    }
    let newest = LogId::new(3, 1);
    let flip_a_bit = || disk.corrupt("snap/3-1", |bytes| bytes[20] ^= 1);
    flip_a_bit();
    assert!(snapshots.open(newest).is_err());
    snapshots.prune(newest).unwrap();
    flip_a_bit();
    check(&snapshots, newest, &state);
}

/// Every changed byte and every wrong length is detected.
#[test]
fn every_corrupt_byte_is_detected() {
    let (disk, _dir, snapshots) = new();
    let (id, state) = (LogId::new(5, 2), state(40, &[60]));
    write(&snapshots, id, &state).unwrap();
    let found = || -> Result<(), String> {
        let snapshot = snapshots.open(id).map_err(|error| error.to_string())?;
        snapshot.verify().map_err(|error| error.to_string())
    };
    let mut cases = 0;
    for name in files(&disk) {
        let name = format!("snap/{name}");
        let whole = disk.read(&name);
        for at in 0..whole.len() {
            for bit in [1, 128] {
                disk.corrupt(&name, |bytes| bytes[at] ^= bit);
                assert!(found().unwrap_err().contains(&name), "{name}: byte {at}");
                disk.put(&name, whole[..at].to_vec());
                assert!(found().unwrap_err().contains(&name), "{name}: cut at {at}");
                disk.put(&name, whole.clone());
                cases += 2;
            }
        }
        disk.put(&name, [&whole[..], &[0]].concat());
        // Extra bytes in a state file go unnoticed, because it is read only up to its listed size.
        assert!(found().is_err() || name.ends_with(".data"), "{name}: additional bytes");
        disk.put(&name, whole.clone());
        disk.take_away(&name);
        assert!(found().is_err(), "{name}: missing");
        disk.put(&name, whole);
    }
    println!("{cases} damaged snapshots");
    found().unwrap();
    check(&snapshots, id, &state);
}

#[test]
fn the_error_names_a_newer_format_or_another_cluster() {
    let (disk, _dir, snapshots) = new();
    let id = LogId::new(5, 2);
    write(&snapshots, id, &state(40, &[])).unwrap();
    let whole = disk.read("snap/5-2");
    let change = |at: usize, value: u8| {
        let mut bytes = whole.clone();
        bytes[at] = value;
        let crc = crc32c::crc32c(&[&bytes[..12], &bytes[16..128]].concat());
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        disk.put("snap/5-2", bytes);
        snapshots.open(id).map(drop).unwrap_err().to_string()
    };
    let newer = "/disk/snap/5-2: written in format 4.0 with features 0x0, which this version \
                 cannot read";
    assert_eq!(change(8, 4), newer);
    assert!(change(8, 2).contains("written in format 2.0"));
    assert!(change(16, 2).contains("format 3.0 with features 0x2"));
    assert!(change(32, 7).contains("the snapshot is from cluster"));
    assert!(change(48, 6).contains("do not match the file name"));
}

#[test]
fn a_full_disk_leaves_no_temporary_file() {
    let (disk, _dir, snapshots) = new();
    let state = state(5100, &[]);
    let mut rejected = 0;
    for free in (0..7000).step_by(50) {
        let id = LogId::new(free + 1, 1);
        disk.set_free(Some(free));
        match write(&snapshots, id, &state) {
            Ok(_) => {
                disk.set_free(None);
                check(&snapshots, id, &state);
            }
            Err(SnapshotError::NoSpace { .. }) => rejected += 1,
            Err(error) => panic!("{error}"),
        }
        disk.set_free(None);
        assert!(!files(&disk).iter().any(|name| name.ends_with(".tmp")), "{:?}", files(&disk));
    }
    assert!((10..140).contains(&rejected), "{rejected} of 140 attempts found the disk full");
}

/// Sends chunks of random size until the receiver has the whole snapshot, or until `pieces` chunks
/// have been sent.
fn send(
    from: &SnapshotReader,
    to: &Snapshots,
    random: &mut Random,
    pieces: u64,
) -> Result<(Option<SnapshotInfo>, u64), SnapshotError> {
    let mut receiver = to.receive(from.info())?;
    let (mut sent, mut left) = (0, pieces);
    while let Some(offset) = receiver.next_wanted_offset() {
        if left == 0 {
            return Ok((None, sent));
        }
        left -= 1;
        let again = random.below(200).min(offset);
        let size = 1 + usize::try_from(random.below(900)).unwrap();
        let piece = from.read_at(offset - again, size).unwrap();
        sent += piece.len() as u64;
        receiver.add(offset - again, &piece)?;
    }
    Ok((Some(receiver.finish()?), sent))
}

#[test]
fn a_snapshot_arrives_over_broken_connections_and_restarts() {
    for seed in 1..=30 {
        let mut random = Random(seed);
        let (_, _from_dir, source) = new();
        let (mut disk, dir, target) = new();
        let state = state(3009, &[5000, 700]);
        let id = LogId::new(5, 2);
        write(&source, id, &state).unwrap();
        let from = source.open(id).unwrap();
        // The receiver already has one of the files.
        let shared = from.state_files().unwrap()[..1].to_vec();
        target.write(LogId::new(2, 1), OWN, shared, |_| Ok(())).unwrap();
        let mut here = Some((dir, target));
        let (mut sent, mut crashes) = (0, 0);
        loop {
            let (_, target) = here.as_ref().unwrap();
            let pieces = 1 + random.below(8);
            let (received, bytes) = match send(&from, target, &mut random, pieces) {
                Err(SnapshotError::Corrupt { .. }) => (None, 0),
                done => done.unwrap(),
            };
            sent += bytes;
            if received.is_some() {
                assert_eq!(received, Some(from.info()));
                break;
            }
            assert!(
                !target.list().unwrap().contains(&id),
                "the snapshot is listed before it is complete"
            );
            if random.chance(4) && crashes < 3 {
                crashes += 1;
                drop(here.take());
                let crash = [Crash::Process, Crash::PowerTorn(512), Crash::PowerNothing];
                disk = disk.crash(crash[usize::try_from(random.below(3)).unwrap()], &mut random);
                here = Some(again(&disk));
            }
        }
        let (_, target) = here.as_ref().unwrap();
        check(target, id, &state);
        let wasted = sent.saturating_sub(from.info().bytes);
        assert!(crashes > 0 || wasted < 5000, "seed {seed}: {sent} bytes sent");
    }
}

#[test]
fn a_snapshot_corrupted_during_the_transfer_is_rejected() {
    let (_, _from_dir, source) = new();
    let state = state(300, &[200]);
    let id = LogId::new(5, 2);
    write(&source, id, &state).unwrap();
    let from = source.open(id).unwrap();
    let whole = |offset: u64| {
        let bytes = from.read_at(offset, MIB).unwrap();
        if bytes.is_empty() { None } else { Some((offset, bytes)) }
    };
    let (disk, _dir, target) = new();
    for at in 0..from.info().bytes {
        let mut receiver = target.receive(from.info()).unwrap();
        let result = (|| -> Result<SnapshotInfo, SnapshotError> {
            while let Some((offset, bytes)) = receiver.next_wanted_offset().and_then(whole) {
                let mut bytes = bytes.to_vec();
                if let Some(byte) = at.checked_sub(offset).and_then(|at| bytes.get_mut(at as usize))
                {
                    *byte ^= 4;
                }
                receiver.add(offset, &bytes)?;
            }
            receiver.finish()
        })();
        assert!(result.is_err(), "byte {at} was changed during the transfer");
        assert_eq!(target.list().unwrap(), []);
    }
    let (info, _) = send(&from, &target, &mut Random(1), u64::MAX).unwrap();
    assert_eq!(info, Some(from.info()));
    check(&target, id, &state);
    assert!(!files(&disk).iter().any(|name| name.ends_with(".recv")), "{:?}", files(&disk));
}

#[test]
fn a_receiver_on_a_full_disk_removes_its_files() {
    let (_, _from_dir, source) = new();
    let id = LogId::new(5, 2);
    write(&source, id, &state(3000, &[5000])).unwrap();
    let from = source.open(id).unwrap();
    let (disk, _dir, target) = new();
    disk.set_free(Some(4000));
    let full = send(&from, &target, &mut Random(1), u64::MAX).unwrap_err();
    assert!(matches!(full, SnapshotError::NoSpace { .. }), "{full}");
    assert_eq!(files(&disk), Vec::<String>::new());
    disk.set_free(None);
    assert_eq!(send(&from, &target, &mut Random(1), u64::MAX).unwrap().0, Some(from.info()));
}

/// After a failed fsync, the page cache still returns the lost data, and the next fsync succeeds.
/// The receiver must not trust that data.
#[test]
fn data_lost_by_a_failed_sync_is_received_again() {
    let (_, _from_dir, source) = new();
    let (id, state) = (LogId::new(5, 2), state(3000, &[5000, 70]));
    write(&source, id, &state).unwrap();
    let from = source.open(id).unwrap();
    let mut failures = 0;
    loop {
        let (disk, _dir, target) = new();
        disk.fail_sync_after(failures);
        let first = send(&from, &target, &mut Random(1), u64::MAX);
        if first.is_ok() {
            break;
        }
        assert!(matches!(first, Err(SnapshotError::Io { doing: "sync", .. })), "{first:?}");
        failures += 1;
        send(&from, &target, &mut Random(1), u64::MAX).unwrap();
        let (_dir, target) = again(&disk.crash(Crash::PowerNothing, &mut Random(1)));
        check(&target, id, &state);
    }
    assert_eq!(failures, 3, "each file is synced once");
}

/// The receiver has one of the files from an earlier snapshot, but cannot read it. The file must be
/// transferred along with the others.
#[test]
fn an_unreadable_file_is_received_again() {
    let (_, _from_dir, source) = new();
    let (id, state) = (LogId::new(5, 2), state(10, &[5000, 700]));
    write(&source, id, &state).unwrap();
    let from = source.open(id).unwrap();
    let (disk, _dir, target) = new();
    let shared = from.state_files().unwrap();
    let name = format!("snap/{:016x}.data", shared[0].file.name());
    target.write(LogId::new(2, 1), OWN, shared, |_| Ok(())).unwrap();
    disk.lose_sector(&name, 3000);
    target.open(LogId::new(2, 1)).unwrap().verify().unwrap_err();
    send(&from, &target, &mut Random(1), u64::MAX).unwrap();
    check(&target, id, &state);
}

#[test]
fn on_a_real_disk_files_are_private() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let disk = std::sync::Arc::new(raftwright_log::RealDisk::open(dir.path()).unwrap());
    let mut data = DataDir::open(disk, raftwright_testkit::log::holder()).unwrap();
    let incarnation = data.identity().incarnation();
    data.set_identity(raftwright_log::NodeState::Member(raftwright_testkit::log::identity(
        incarnation,
    )))
    .unwrap();
    let snapshots = data.snapshots().unwrap();
    let state = state(2 * MIB, &[MIB]);
    write(&snapshots, LogId::new(5, 2), &state).unwrap();
    check(&snapshots, LogId::new(5, 2), &state);
    let mode =
        |name: &str| std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("snap"), mode("snap/5-2")), (0o700, 0o600));
    let listed = snapshots.open(LogId::new(5, 2)).unwrap().state_files().unwrap();
    assert_eq!(mode(&format!("snap/{:016x}.data", listed[0].file.name())), 0o600);
}

/// Writes two snapshots with state files.
fn two(snapshots: &Snapshots) -> [(LogId, State); 2] {
    let older = state(10, &[MIB + 3000]);
    let newer = state(MIB + 100, &[MIB + 3000, 50]);
    let both = [(LogId::new(5, 2), older), (LogId::new(9, 3), newer)];
    for (id, state) in &both {
        write(snapshots, *id, state).unwrap();
    }
    both
}

fn save(snapshots: &Snapshots, to: &MemDisk) -> Result<Option<(LogId, usize)>, SnapshotError> {
    let mut last = ReadProgress { done: 0, total: 0 };
    let saved = snapshots.save(to, "kept.snap", &mut |progress| {
        // Progress restarts from zero if the newer snapshot turns out to be corrupt and an older
        // one is saved instead.
        assert!(last.done <= progress.done || last.total != progress.total);
        assert!(progress.done <= progress.total);
        last = progress;
    });
    Ok(saved?.map(|(id, faults)| (id, faults.len())))
}

fn open_saved(disk: &MemDisk) -> Result<SnapshotReader, SnapshotError> {
    Snapshots::open_saved(std::sync::Arc::new(disk.clone()), "kept.snap")
}

#[test]
fn a_saved_snapshot_is_a_single_independent_file() {
    let (_disk, _dir, snapshots) = new();
    let to = MemDisk::default();
    assert_eq!(save(&snapshots, &to).unwrap(), None, "there is no snapshot yet");
    let [_, (id, state)] = two(&snapshots);
    to.put("kept.snap", b"an older one".to_vec());
    to.put("kept.snap.tmp", b"left behind".to_vec());
    assert_eq!(save(&snapshots, &to).unwrap(), Some((id, 0)));
    assert_eq!(to.names(), ["kept.snap"]);
    let saved = open_saved(&to.crash(Crash::PowerNothing, &mut Random(1))).unwrap();
    assert_eq!((saved.info().id, saved.cluster()), (id, 99));
    check_contents(&saved, &state);
}

#[test]
fn every_changed_byte_of_a_saved_snapshot_is_detected() {
    let (_disk, _dir, snapshots) = new();
    let state = state(300, &[200]);
    write(&snapshots, LogId::new(5, 2), &state).unwrap();
    let to = MemDisk::default();
    save(&snapshots, &to).unwrap();
    let whole = to.read("kept.snap");
    // Reserved bytes are checked too.
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << (at % 8);
        to.put("kept.snap", bytes);
        let read = open_saved(&to).and_then(|snapshot| snapshot.verify());
        assert!(read.is_err(), "byte {at}");
    }
    for length in 0..whole.len() {
        to.put("kept.snap", whole[..length].to_vec());
        let read = open_saved(&to).and_then(|snapshot| snapshot.verify());
        assert!(read.is_err(), "{length} bytes");
    }
}

#[test]
fn the_newest_intact_snapshot_is_saved() {
    let (disk, _dir, snapshots) = new();
    let [(older, _), (newer, _)] = two(&snapshots);
    let to = MemDisk::default();
    // Corrupt the middle of the snapshot, and leave both ends intact.
    disk.corrupt("snap/9-3", |bytes| bytes[300_000] ^= 1);
    assert_eq!(save(&snapshots, &to).unwrap(), Some((older, 1)));
    assert_eq!(open_saved(&to).unwrap().info().id, older);
    to.take_away("kept.snap");
    let listed = snapshots.open(older).unwrap().state_files().unwrap();
    disk.corrupt(&format!("snap/{:016x}.data", listed[0].file.name()), |bytes| bytes[5000] ^= 1);
    let error = save(&snapshots, &to).unwrap_err();
    assert!(matches!(error, SnapshotError::Corrupt { .. }), "{error}");
    assert_eq!(to.names(), [""; 0], "no file remains after a failed save");
    let mut looked = snapshots.inspect_all(|id| id != newer).unwrap();
    assert_eq!(
        looked.iter().map(|row| (row.id, row.fault.is_none())).collect::<Vec<_>>(),
        [(newer, true), (older, true)]
    );
    assert_eq!(looked.iter().map(InspectedSnapshot::is_usable).collect::<Vec<_>>(), [false, true]);
    snapshots.verify(&mut looked, &mut |_| {}).unwrap();
    assert!(looked.iter().all(|row| row.fault.is_some() && !row.is_usable()));
}

#[test]
fn a_checkpoint_without_its_files_is_not_accepted_as_a_saved_snapshot() {
    let (disk, _dir, snapshots) = new();
    two(&snapshots);
    let to = MemDisk::default();
    to.put("kept.snap", disk.read("snap/5-2"));
    let error = open_saved(&to).unwrap_err().to_string();
    assert!(error.contains("it lists files that it does not contain"), "{error}");
}

/// An older snapshot would not fit either, and the error must not suggest that the source is corrupt.
#[test]
fn a_save_that_cannot_be_written_reports_the_target_and_leaves_no_file() {
    let (_, _dir, source) = new();
    assert!(source.save(&MemDisk::default(), "kept.snap", &mut |_| {}).unwrap().is_none());
    write(&source, LogId::new(5, 2), &state(3000, &[5000])).unwrap();
    let (full, failing) = (MemDisk::default(), MemDisk::default());
    full.set_free(Some(4000));
    failing.fail_sync_after(0);
    let save = |to: &MemDisk| source.save(to, "kept.snap", &mut |_| {}).unwrap_err();
    assert!(matches!(save(&full), SnapshotError::NoSpace { .. }));
    assert!(matches!(save(&failing), SnapshotError::Io { .. }));
    assert_eq!([full.names(), failing.names()].concat(), Vec::<String>::new());
}

#[test]
fn a_corrupt_list_of_starts_is_rebuilt() {
    let disk = MemDisk::default();
    let epoch = open(&disk, 1).unwrap().1.recovered.boot.epoch;
    disk.put("STARTS", vec![7; 100]);
    let recovered = open(&disk, 2).unwrap().1.recovered;
    assert!(recovered.notes.iter().any(|note| note.contains("STARTS is corrupt")), "{recovered:?}");
    assert_eq!(recovered.boot.epoch, epoch + 1);
    assert_eq!(open(&disk, 3).unwrap().1.recovered.notes, Vec::<String>::new());
}
