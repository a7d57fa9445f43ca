//! Tests storing the message log in state files. Each message must be written and transferred about
//! once, and corruption must be detected.

use std::io::ErrorKind;
use std::ops::Range;

use raftwright_replica::{ListedFile, StateMachine, StoreHooks};
use raftwright_store::{Store, message};

use crate::support::member::{Member, TINY, empty_store};

/// The size of a message in a file. With [`TINY`], six messages are enough to trigger a new file.
const STORED_BYTES: usize = 100;
/// Size of a message in a file, where it is followed by its checksum.
const FILE_BYTES: usize = STORED_BYTES + 4;

fn member(seed: u64) -> Member {
    let mut member = Member::new(seed, TINY);
    member.use_files();
    member
}

fn text(number: usize) -> Vec<u8> {
    format!("{number:96}").into_bytes()
}

/// Appends the messages with the given numbers, and takes a checkpoint after every
/// `checkpoint_every` messages.
fn append(member: &mut Member, numbers: Range<usize>, checkpoint_every: usize) {
    for number in numbers {
        member.apply(&message(&text(number)));
        if (number + 1) % checkpoint_every == 0 {
            member.checkpoint();
        }
    }
}

fn assert_has_messages(store: &Store, count: usize) {
    assert!(store.messages().iter().map(<[u8]>::to_vec).eq((0..count).map(text)));
}

fn hash(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.snapshot().unwrap().hash(&mut bytes).unwrap();
    bytes
}

/// Returns the store's own bytes in the newest checkpoint, and the files that it lists.
fn newest_checkpoint(member: &Member) -> (Vec<u8>, Vec<ListedFile>) {
    let reader = member.snapshots.open(member.snapshots.list().unwrap()[0]).unwrap();
    let mut bytes = Vec::new();
    std::io::copy(&mut reader.contents().unwrap(), &mut bytes).unwrap();
    (bytes, reader.state_files().unwrap())
}

#[test]
fn frequent_checkpoints_do_not_write_the_older_messages_again() {
    let mut member = member(1);
    let mut names = Vec::new();
    for number in 0..200 {
        append(&mut member, number..number + 1, 1);
        assert!(newest_checkpoint(&member).0.len() < 7 * STORED_BYTES);
        assert!(names.iter().all(|name| member.file_names().contains(name)), "a file was replaced");
        names = member.file_names();
        if number % 50 == 49 {
            member.restart().unwrap();
            assert_has_messages(&member.store, number + 1);
        }
    }
    assert_eq!((names.len(), member.file_bytes()), (33, 198 * FILE_BYTES));
}

#[test]
fn a_member_that_catches_up_fetches_only_the_messages_that_it_lacks() {
    // The two members split their files at different messages.
    let (mut leader, mut follower) = (member(1), member(2));
    append(&mut leader, 0..1000, 30);
    append(&mut follower, 0..920, 70);
    let (sent, whole) = follower.catch_up(&mut leader);
    assert!(whole > 100_000 && sent < 15_000, "{sent} of {whole} bytes were sent");
    assert_has_messages(&follower.store, 1000);
    assert!(hash(&follower.store) == hash(&leader.store));

    // The follower now lists a file that contains messages outside its span. A third member
    // receives that file unchanged.
    append(&mut follower, 1000..1100, 70);
    let mut third = member(3);
    third.catch_up(&mut follower);
    assert_has_messages(&third.store, 1100);
}

/// This situation arises in the continuous backup, which may replace one file and keep only the
/// second half of the next one.
#[test]
fn messages_before_the_span_of_a_file_are_skipped() {
    let (mut one, mut other) = (member(1), member(2));
    append(&mut one, 0..60, 30);
    append(&mut other, 0..60, 40);
    let (bytes, mut files) = newest_checkpoint(&one);
    files[0] = newest_checkpoint(&other).1.remove(0);
    files[1].span.as_mut().unwrap().start = 40;
    let mut store = empty_store();
    store.restore_checkpoint(&mut &bytes[..], files).unwrap();
    assert_has_messages(&store, 60);
}

#[test]
fn a_checkpoint_without_room_leaves_its_messages_to_the_next_one() {
    let mut member = member(1);
    append(&mut member, 0..20, 100);
    member.disk.set_free(Some(500));
    member.capture();
    member.try_write_captured().unwrap_err();
    assert_eq!(member.file_names(), [""; 0]);
    member.disk.set_free(None);
    append(&mut member, 20..40, 40);
    member.restart().unwrap();
    assert_has_messages(&member.store, 40);
}

#[test]
fn a_list_with_missing_or_misplaced_files_is_rejected() {
    let mut member = member(1);
    append(&mut member, 0..30, 10);
    let (bytes, files) = newest_checkpoint(&member);
    let restore = |files| empty_store().restore_checkpoint(&mut &bytes[..], files);
    restore(files.clone()).unwrap();
    for order in [&[][..], &[0, 1], &[1, 2], &[0, 2], &[1, 0, 2], &[0, 0, 2], &[0, 1, 2, 2]] {
        let error =
            restore(order.iter().map(|at: &usize| files[*at].clone()).collect()).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidData, "{order:?}: {error}");
    }

    let changes: [fn(&mut ListedFile); 3] = [
        |last| last.span.as_mut().unwrap().end = u128::MAX,
        |last| last.label = u64::MAX.to_le_bytes().to_vec().into(),
        |last| last.label.clear(),
    ];
    for change in changes {
        let mut files = files.clone();
        change(&mut files[2]);
        assert_eq!(restore(files).unwrap_err().kind(), ErrorKind::InvalidData);
    }
}

#[test]
fn every_corrupt_byte_of_a_file_is_reported() {
    for at in 0..6 * FILE_BYTES {
        let mut member = member(1);
        append(&mut member, 0..6, 6);
        member.disk.corrupt(&member.file_names()[0], |bytes| bytes[at] ^= 1);
        member.restart().unwrap_err();
        assert!(member.snapshots.state_files().corruption().is_some(), "byte {at}");
    }
}

#[test]
fn a_file_that_is_known_to_be_corrupt_is_written_again_from_memory() {
    let mut member = member(1);
    append(&mut member, 0..6, 6);
    member.disk.corrupt(&member.file_names()[0], |bytes| bytes[50] ^= 1);
    // Detect the corruption by reading the whole file, as the background scrub does.
    let file = newest_checkpoint(&member).1.remove(0).file;
    std::io::copy(&mut file.reader(), &mut std::io::sink()).unwrap_err();
    assert!(member.store.file_needs().wants_checkpoint);

    append(&mut member, 6..7, 1);
    assert!(!member.store.file_needs().wants_checkpoint);
    member.restart().unwrap();
    assert_has_messages(&member.store, 7);
}

/// The checksum covers the whole file, so the messages outside the span must be read too.
#[test]
fn corruption_is_found_in_a_large_file_whose_span_was_cut() {
    let (mut long, mut short) = (member(1), member(2));
    append(&mut long, 0..10_000, 10_000);
    append(&mut short, 0..10, 10);
    let (bytes, short_files) = newest_checkpoint(&short);
    long.disk.corrupt(&long.file_names()[0], |bytes| bytes[50] ^= 1);
    let mut files = newest_checkpoint(&long).1;
    files[0].span = short_files[0].span;
    let error = empty_store().restore_checkpoint(&mut &bytes[..], files).unwrap_err();
    assert!(error.to_string().contains("does not match its checksum"), "{error}");
}
