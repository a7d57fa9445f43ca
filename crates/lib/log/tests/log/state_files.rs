//! Tests state files, the immutable files that a snapshot can list. Covers their removal, their
//! transfer, and the scrub that checks them for corruption.

use std::ops::Range;
use std::sync::Arc;

use raftwright_core::LogId;
use raftwright_log::{ListedFile, Scrub, SnapshotError, SnapshotReader, Snapshots, Span};
use raftwright_testkit::log::{Crash, MemDisk, Random, open, state_file};

const FILE_BYTES: usize = 3000;

fn snapshots_on(disk: &MemDisk, seed: u64) -> Snapshots {
    open(disk, seed).unwrap().1.snapshots
}

/// Writes a state file that is filled with `byte`. An empty range means that the file has no span.
fn file(snapshots: &Snapshots, byte: u8, Range { start, end }: Range<u128>) -> ListedFile {
    let span = (start < end).then_some(Span { sequence: 1, start, end });
    state_file(&snapshots.state_files(), span, &[byte; FILE_BYTES]).unwrap()
}

fn checkpoint(snapshots: &Snapshots, index: u64, files: &[ListedFile]) -> SnapshotReader {
    let id = LogId::new(index, 1);
    snapshots.write(id, b"own", files.to_vec(), |_| Ok(())).unwrap();
    snapshots.prune(id).unwrap();
    snapshots.open(id).unwrap()
}

fn names(disk: &MemDisk) -> Vec<String> {
    disk.names().into_iter().filter(|name| name.ends_with(".data")).collect()
}

/// Returns the fill bytes of all state files on `disk`, sorted.
fn on_disk(disk: &MemDisk) -> Vec<u8> {
    let mut bytes: Vec<u8> = names(disk).iter().map(|name| disk.read(name)[0]).collect();
    bytes.sort_unstable();
    bytes
}

/// Verifies a snapshot, and returns the fill byte of each of its state files.
fn listed(snapshot: &SnapshotReader) -> Vec<u8> {
    snapshot.verify().unwrap();
    snapshot.state_files().unwrap().iter().map(|it| it.file.read(0, 1).unwrap()[0]).collect()
}

/// Receives a snapshot, and returns the number of bytes that were transferred.
fn catch_up(to: &Snapshots, from: &SnapshotReader) -> Result<usize, SnapshotError> {
    let (mut receiver, mut sent) = (to.catch_up(from.info())?, 0);
    while let Some(offset) = receiver.next_wanted_offset() {
        let chunk = from.read_at(offset, 1000)?;
        sent += chunk.len();
        receiver.add(offset, &chunk)?;
    }
    receiver.finish().map(|_| sent)
}

#[test]
fn a_state_file_is_kept_while_a_snapshot_lists_it_or_a_handle_is_open() {
    let disk = MemDisk::default();
    let snapshots = snapshots_on(&disk, 1);
    let [first, second, third, unused] = [1, 2, 3, 4].map(|byte| file(&snapshots, byte, 0..0));
    let sent = checkpoint(&snapshots, 5, &[first.clone(), second.clone()]);
    drop(unused);
    assert_eq!(on_disk(&disk), [1, 2, 3]);

    // Write a second snapshot at the same index while the first is still being sent.
    assert_eq!(listed(&checkpoint(&snapshots, 5, &[second, third.clone()])), [2, 3]);
    assert_eq!(listed(&sent), [1, 2]);
    drop(sent);
    checkpoint(&snapshots, 6, &[third]);
    assert_eq!(on_disk(&disk), [1, 3]);
    assert_eq!(snapshots.list().unwrap(), [LogId::new(6, 1)]);
    assert_eq!(first.file.read(0, 2).unwrap(), [1, 1]);
    drop(first);
    assert_eq!(on_disk(&disk), [3], "an unlisted file is removed with its last handle");
}

#[test]
fn files_that_a_crash_has_left_are_removed() {
    let disk = MemDisk::default();
    let snapshots = snapshots_on(&disk, 1);
    let files = [1, 2].map(|byte| file(&snapshots, byte, 0..0));
    checkpoint(&snapshots, 5, &files[..1]);
    let disk = disk.crash(Crash::Process, &mut Random(1));
    snapshots_on(&disk, 2).prune(LogId::new(5, 1)).unwrap();
    assert_eq!(on_disk(&disk), [1]);
}

#[test]
fn a_saved_snapshot_has_its_files_and_another_directory_copies_them() {
    let snapshots = snapshots_on(&MemDisk::default(), 1);
    let files = [file(&snapshots, 1, 0..10), file(&snapshots, 2, 0..0)];
    checkpoint(&snapshots, 5, &files);
    let backup = MemDisk::default();
    snapshots.save(&backup, "kept.snap", &mut |_| {}).unwrap();
    let open_saved = || Snapshots::open_saved(Arc::new(backup.clone()), "kept.snap").unwrap();
    assert_eq!(listed(&open_saved()), [1, 2]);

    let disk = MemDisk::default();
    let restored = checkpoint(&snapshots_on(&disk, 2), 1, &open_saved().state_files().unwrap());
    assert_eq!((listed(&restored), on_disk(&disk)), (vec![1, 2], vec![1, 2]));
    let described = |it: &ListedFile| (it.file.name(), it.span, it.label.clone());
    assert!(restored.state_files().unwrap().iter().map(described).eq(files.iter().map(described)));

    backup.corrupt("kept.snap", |bytes| bytes[FILE_BYTES + 500] ^= 1);
    assert!(matches!(open_saved().verify(), Err(SnapshotError::Corrupt { .. })));
    let copied = snapshots_on(&MemDisk::default(), 3).write(
        LogId::new(1, 1),
        b"own",
        open_saved().state_files().unwrap(),
        |_| Ok(()),
    );
    assert!(matches!(copied, Err(SnapshotError::Corrupt { .. })));
}

#[test]
fn a_transfer_uses_own_files_and_resumes_after_any_crash() {
    let leader = snapshots_on(&MemDisk::default(), 1);
    let files = [file(&leader, 1, 0..10), file(&leader, 2, 10..20), file(&leader, 3, 0..0)];
    let offered = checkpoint(&leader, 9, &files);
    let before = MemDisk::default();
    let member = snapshots_on(&before, 2);
    checkpoint(&member, 5, &[file(&member, 7, 0..15), file(&member, 8, 0..0)]);
    let whole = offered.info().file_bytes as usize + 2 * FILE_BYTES;

    let mut resumed = 0;
    for cut in 0.. {
        let disk = before.fork();
        let member = snapshots_on(&disk, 3);
        disk.cut_after(cut);
        if let Ok(sent) = catch_up(&member, &offered) {
            assert_eq!(sent, whole);
            break;
        }
        for crash in [Crash::Process, Crash::PowerNothing, Crash::PowerTorn(512)] {
            let disk = disk.crash(crash, &mut Random(cut));
            let member = snapshots_on(&disk, 4);
            assert_eq!(listed(&member.open(LogId::new(5, 1)).unwrap()), [7, 8]);
            // A torn file is detected when its transfer completes, and the next transfer fetches it
            // again.
            let sent = catch_up(&member, &offered).or_else(|error| {
                assert_eq!(crash, Crash::PowerTorn(512), "{error}");
                catch_up(&member, &offered)
            });
            resumed += usize::from(sent.unwrap() < whole);
            member.prune(offered.info().id).unwrap();
            assert_eq!(listed(&member.open(offered.info().id).unwrap()), [7, 2, 3]);
            assert_eq!(on_disk(&disk), [2, 3, 7]);
        }
    }
    assert!(resumed > 20, "only {resumed} transfers were resumed");
}

#[test]
fn a_transfer_does_not_reuse_a_corrupt_file_of_a_snapshot_that_was_never_installed() {
    let leader = snapshots_on(&MemDisk::default(), 1);
    let files = [file(&leader, 1, 0..0)];
    let disk = MemDisk::default();
    let member = snapshots_on(&disk, 2);
    let first = checkpoint(&leader, 9, &files);
    catch_up(&member, &first).unwrap();
    disk.corrupt(&names(&disk)[0], |bytes| bytes[100] ^= 1);
    assert!(member.open(first.info().id).unwrap().verify().is_err());
    // The member's own state does not use the file, so there is nothing to repair.
    member.state_files().forget_corruption_except(&[]);

    for (index, downloaded) in [(10, FILE_BYTES), (11, 0)] {
        let offered = checkpoint(&leader, index, &files);
        let sent = catch_up(&member, &offered).unwrap();
        assert_eq!(sent, offered.info().file_bytes as usize + downloaded);
        assert_eq!(listed(&member.open(offered.info().id).unwrap()), [1]);
    }
}

#[test]
fn a_transfer_removes_what_an_abandoned_one_has_left() {
    let disk = MemDisk::default();
    let member = snapshots_on(&disk, 1);
    checkpoint(&member, 5, &[file(&member, 7, 0..0)]);
    for byte in [1, 2] {
        let leader = snapshots_on(&MemDisk::default(), 10 + u64::from(byte));
        let offered = checkpoint(&leader, 9, &[byte, 9].map(|byte| file(&leader, byte, 0..0)));
        let mut receiver = member.catch_up(offered.info()).unwrap();
        while let Some(offset) =
            receiver.next_wanted_offset().filter(|_| !on_disk(&disk).contains(&byte))
        {
            receiver.add(offset, &offered.read_at(offset, 1000).unwrap()).unwrap();
        }
        assert_eq!(on_disk(&disk), [byte, 7]);
    }
}

#[test]
fn the_scrub_detects_changed_truncated_unreadable_and_missing_files() {
    let intact = MemDisk::default();
    let snapshots = snapshots_on(&intact, 1);
    checkpoint(&snapshots, 5, &[1, 2, 3].map(|byte| file(&snapshots, byte, 0..0)));
    let scrubbed = |disk: &MemDisk| {
        let (snapshots, mut scrub) = (snapshots_on(disk, 2), Scrub::default());
        let steps = (0..100).take_while(|_| scrub.step(&snapshots, 700).has_more).count();
        assert!((8..=13).contains(&steps), "{steps} steps");
        snapshots.state_files().corruption()
    };
    assert_eq!(scrubbed(&intact.fork()), None);

    let faults: [fn(&MemDisk, &str); 4] = [
        |disk, name| disk.corrupt(name, |bytes| bytes[100] ^= 1),
        |disk, name| disk.corrupt(name, |bytes| bytes.truncate(2000)),
        |disk, name| disk.lose_sector(name, 2000),
        MemDisk::take_away,
    ];
    for name in names(&intact) {
        for fault in faults {
            let disk = intact.fork();
            fault(&disk, &name);
            assert!(scrubbed(&disk).is_some_and(|corruption| corruption.contains(&name)), "{name}");
        }
    }
}

#[test]
fn the_scrub_reports_a_snapshot_that_it_cannot_open() {
    let disk = MemDisk::default();
    let (snapshots, mut scrub) = (snapshots_on(&disk, 1), Scrub::default());
    checkpoint(&snapshots, 5, &[file(&snapshots, 1, 0..0)]);
    assert!(!scrub.step(&snapshots, u64::MAX).has_more && scrub.take_error().is_none());

    disk.lose_sector("snap/5-1", 0);
    assert!(!scrub.step(&snapshots, u64::MAX).has_more);
    assert!(scrub.take_error().is_some_and(|error| error.to_string().contains("snap/5-1")));
}

#[test]
fn the_check_finds_lost_files_and_a_deleted_file_stays_readable_while_it_is_open() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots =
        Snapshots::new(Arc::new(raftwright_log::RealDisk::open(dir.path()).unwrap()), 1);
    let files = [1, 2].map(|byte| file(&snapshots, byte, 0..0));
    let (id, reader) = (LogId::new(5, 1), checkpoint(&snapshots, 5, &files));
    let path = |at: usize| dir.path().join(format!("snap/{:016x}.data", files[at].file.name()));
    assert_eq!((snapshots.check(id, &mut 0), snapshots.state_files().corruption()), (None, None));

    std::fs::remove_file(path(0)).unwrap();
    std::fs::write(path(1), [2; 10]).unwrap();
    assert_eq!(snapshots.check(id, &mut 0), None);
    assert!(files.iter().all(|listed| listed.file.is_corrupt()));
    assert_eq!(reader.state_files_despite_gaps().unwrap()[0].file.read(0, 1).unwrap(), [1]);

    std::fs::remove_file(dir.path().join("snap/5-1")).unwrap();
    assert!(snapshots.check(id, &mut 0).is_some_and(|loss| loss.contains("snap/5-1")));
}

/// A repair opens the file by its name, and needs the parts that are intact.
#[test]
fn a_checkpoint_keeps_the_bytes_of_a_corrupt_file_that_was_deleted_while_it_was_open() {
    // Files are copied in chunks of 1 MiB. Both faults are in the second chunk.
    let intact = Vec::from_iter((0..1_200_000u32).map(|at| (at % 251) as u8));
    let faults: [fn(&mut Vec<u8>); 2] =
        [|bytes| bytes[1_100_000] ^= 1, |bytes| bytes.truncate(1_100_000)];
    for fault in faults {
        let dir = tempfile::tempdir().unwrap();
        let snapshots =
            Snapshots::new(Arc::new(raftwright_log::RealDisk::open(dir.path()).unwrap()), 1);
        let files = [state_file(&snapshots.state_files(), None, &intact).unwrap()];
        checkpoint(&snapshots, 5, &files);
        let path = dir.path().join(format!("snap/{:016x}.data", files[0].file.name()));
        let mut corrupt = intact.clone();
        fault(&mut corrupt);
        std::fs::write(&path, &corrupt).unwrap();
        std::fs::remove_file(&path).unwrap();

        checkpoint(&snapshots, 6, &files);
        assert!(std::fs::read(&path).expect("the file has its name again") == corrupt);
        assert!(files[0].file.is_corrupt());
    }
}

#[test]
fn restarts_do_not_keep_the_scrub_from_any_file() {
    let intact = MemDisk::default();
    let snapshots = snapshots_on(&intact, 1);
    checkpoint(&snapshots, 5, &[1, 2, 3].map(|byte| file(&snapshots, byte, 0..0)));
    for name in names(&intact) {
        let is_found_in_one_step = |seed| {
            let disk = intact.fork();
            disk.corrupt(&name, |bytes| bytes[100] ^= 1);
            let snapshots = snapshots_on(&disk, seed);
            Scrub::default().step(&snapshots, FILE_BYTES as u64);
            snapshots.state_files().corruption().is_some()
        };
        assert!((2..200).any(is_found_in_one_step), "{name}");
    }
}
