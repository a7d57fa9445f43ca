//! Corrupts the files of a small store, salvages it, and compares the result with the original.
//! Every key must be either right or reported.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::support::chance::Chance;
use crate::support::member::{COMMAND_MS, Member, TINY, apply_at};
use bytes::Bytes;
use raftwright_replica::{ListedFile, StateMachine, StoreHooks};
use raftwright_store::{
    Command, Compare, CompareOp, Keys, Loss, Query, Range, Record, Salvage, SalvageSummary,
    StorageOptions, Store, StoreAnswer, Test, Txn, TxnOp, has_messages, message,
};

/// A few records fit into a page, and a file has up to three levels.
const SMALL: StorageOptions = StorageOptions { page_bytes: 256, ..TINY };

/// A member with a checkpoint, and the commands that it has applied since.
struct Original {
    member: Member,
    checkpoint: usize,
    log: Vec<Bytes>,
}

/// A salvaged store, after a checkpoint and a restart.
struct Salvaged {
    member: Member,
    losses: Vec<Loss>,
    summary: SalvageSummary,
}

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    ValueLog,
    Index,
    Messages,
}

fn kind_of(listed: &ListedFile) -> Kind {
    match listed.span {
        Some(_) if has_messages(listed) => Kind::Messages,
        Some(_) => Kind::ValueLog,
        None => Kind::Index,
    }
}

fn records(store: &Store) -> BTreeMap<Bytes, Record> {
    match store.ask(&Query::Range(Range::of(Keys::prefix("")))) {
        StoreAnswer::Range { found, .. } if !found.more => {
            found.records.into_iter().map(|it| (Bytes::copy_from_slice(it.key()), it)).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn put(key: &str, value: &str) -> Bytes {
    Command::from(Txn::put(key.to_owned(), value.to_owned())).encode()
}

fn random_command(chance: &mut Chance, store: &Store) -> Bytes {
    let (id, revision) = (1 + chance.below(3), store.revision());
    let single = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
    let command = match chance.below(32) {
        0 => Command::GrantLease { id, ttl_ms: (20 + chance.below(300)) * COMMAND_MS },
        1 if chance.below(3) == 0 => Command::RevokeLease(id),
        1 if revision.is_multiple_of(2) => {
            Command::DiscardHistory(revision - 1 - chance.below(revision.min(8)))
        }
        1 => Command::Compact(revision - chance.below(revision.min(8))),
        2..5 => {
            let value = (chance.below(3) > 0).then(|| chance.value());
            let lease = (chance.below(3) > 0).then_some(id);
            single(TxnOp::Update { key: chance.key(), value, lease })
        }
        5 => Command::Message(chance.value()),
        6..8 => Command::Txn(chance.full_txn(store.oldest_revision(), revision)),
        8..13 => Command::Txn(chance.txn(revision)),
        13..18 => single(TxnOp::Delete(Keys::One(chance.key()))),
        _ => single(TxnOp::Put(chance.key(), chance.value())),
    };
    command.encode()
}

impl Original {
    fn new(seed: u64, options: StorageOptions) -> Self {
        let mut member = Member::new(seed, options);
        member.use_files();
        Self { member, checkpoint: 0, log: Vec::new() }
    }

    /// Creates a store in which history compaction and value-log GC have run.
    fn random(seed: u64, logged: usize) -> Self {
        let mut original = Self::new(1, StorageOptions { compresses: seed % 3 == 2, ..SMALL });
        let mut chance = Chance::new(seed, 48);
        for _ in 0..250 {
            original.member.apply(&random_command(&mut chance, &original.member.store));
            original.member.settle();
        }
        original.checkpoint();
        for _ in 0..logged {
            original.apply(random_command(&mut chance, &original.member.store));
        }
        original
    }

    /// Creates a store with the keys `key0` to `key29`, and the values `<0>` to `<29>`.
    fn numbered() -> Self {
        Self::numbered_with_seed(1)
    }

    fn numbered_with_seed(seed: u64) -> Self {
        let mut original = Self::new(seed, SMALL);
        for number in 0..30 {
            original.apply(put(&format!("key{number}"), &format!("<{number}>")));
        }
        original.checkpoint();
        original
    }

    fn apply(&mut self, command: Bytes) {
        self.member.apply(&command);
        self.log.push(command);
    }

    fn checkpoint(&mut self) {
        self.member.checkpoint();
        self.checkpoint = self.member.applied;
        self.log.clear();
    }

    /// Returns the names of the checkpoint's files of these kinds.
    fn files(&self, kinds: &[Kind]) -> Vec<String> {
        let id = self.member.snapshots.list().expect("a list")[0];
        let files = self.member.snapshots.open(id).expect("intact").state_files().expect("present");
        let wanted = files.iter().filter(|listed| kinds.contains(&kind_of(listed)));
        wanted.map(|listed| format!("snap/{:016x}.data", listed.file.name())).collect()
    }

    /// Salvages the store after `corrupt` has changed these files.
    fn salvage(&self, files: &[String], mut corrupt: impl FnMut(&mut Vec<u8>)) -> Salvaged {
        let Member { disk, snapshots, .. } = &self.member;
        let intact = Vec::from_iter(files.iter().map(|name| disk.read(name)));
        for name in files {
            disk.corrupt(name, &mut corrupt);
        }

        let mut member = Member::new(2, SMALL);
        let mut salvage = Salvage::new(SMALL, Arc::new(|_, _, _| {}));
        salvage.use_files(member.snapshots.state_files());
        let reader = snapshots.open(snapshots.list().expect("a list")[0]).expect("intact");
        let listed = reader.state_files().expect("present");
        salvage
            .restore_checkpoint(&mut reader.contents().expect("intact"), listed)
            .expect("rebuilt");
        for (position, command) in (self.checkpoint..).zip(&self.log) {
            apply_at(&mut salvage, position, command).expect("no error");
        }
        let mut losses = Vec::new();
        let mut collect = |loss| {
            losses.push(loss);
            Ok(())
        };
        let summary = salvage.finish(&mut collect).expect("no error");
        member.captured = Some((1, salvage.checkpoint().expect("no error")));
        member.write_captured();
        member.restart().expect("the salvaged store is consistent");

        for (name, bytes) in files.iter().zip(intact) {
            disk.corrupt(name, |corrupt| *corrupt = bytes);
        }
        let salvaged = Salvaged { member, losses, summary };
        self.check(&salvaged);
        salvaged
    }

    /// Salvages the store after one bit of `text` was flipped in the value log.
    fn salvage_without(&self, text: &str) -> Salvaged {
        self.salvage(&self.files(&[Kind::ValueLog]), |bytes| {
            if let Some(at) = bytes.windows(text.len()).position(|it| it == text.as_bytes()) {
                bytes[at] ^= 1;
            }
        })
    }

    /// Checks that the salvaged store differs from the original only as reported.
    fn check(&self, Salvaged { member, losses, summary }: &Salvaged) {
        let (old, new) = (&self.member.store, &member.store);
        let (expected, found) = (records(old), records(new));
        let exact_through = summary.renumbered_after.unwrap_or(u64::MAX);
        for key in expected.keys().chain(found.keys()) {
            let (expected, found) = (expected.get(key), found.get(key));
            let is_renumbered = expected.zip(found).is_some_and(|(old, new)| {
                old.mod_revision().min(new.mod_revision()) > exact_through
                    && (old.value(), old.version()) == (new.value(), new.version())
                    && old.lease() == new.lease()
            });
            let explains = |loss: &Loss| match loss {
                Loss::Lost(it) | Loss::MayBeMissing(it) => it == key && found.is_none(),
                Loss::MayBeDeleted(it) => it == key && expected.is_none(),
                Loss::MayBeOutdated(it) => it == key && found.is_some(),
                Loss::Unnamed(keys) => keys.contains(key) && found.is_none(),
                Loss::AnyKey(why) => panic!("{why}"),
                Loss::Messages(_) => false,
            };
            assert!(
                expected == found || is_renumbered || losses.iter().any(explains),
                "expected {expected:?}, found {found:?}, reported {losses:?}"
            );
            assert!(found.is_none_or(|it| !it.value().starts_with(b"lost")), "{found:?}");
        }

        assert_eq!(new.lease_ids(), old.lease_ids());
        assert_eq!(new.messages().count(), old.messages().count());
        for (position, (old, new)) in (0..).zip(old.messages().iter().zip(new.messages().iter())) {
            let explains =
                |loss: &Loss| matches!(loss, Loss::Messages(it) if it.contains(&position));
            assert!(old == new || losses.iter().any(explains), "message {position}");
        }
        if losses.is_empty() && summary.renumbered_after.is_none() {
            assert_eq!(new.revision(), old.revision());
        }
    }
}

/// Flips a bit, erases a few sectors' worth of bytes, truncates the file or empties it.
fn corrupt_randomly(chance: &mut Chance, bytes: &mut Vec<u8>) {
    let at = chance.below(bytes.len() as u64) as usize;
    match chance.below(8) {
        0 => bytes.clear(),
        1 => bytes.truncate(at),
        2 | 3 => bytes[at..].iter_mut().take(300).for_each(|byte| *byte = 0),
        _ => bytes[at] ^= 1 << chance.below(8),
    }
}

#[test]
fn intact_files_lose_nothing() {
    for seed in 0..3 {
        let salvaged = Original::random(seed, 40).salvage(&[], |_| {});
        assert_eq!((salvaged.losses, salvaged.summary), (Vec::new(), SalvageSummary::default()));
    }
}

/// The step is shorter than a page, so every page of every file is hit.
#[test]
fn a_flipped_bit_in_any_page_loses_at_most_one_key() {
    let original = Original::random(0, 0);
    for file in original.files(&[Kind::ValueLog, Kind::Index]) {
        let length = original.member.disk.read(&file).len();
        for at in (0..length).rev().step_by(97) {
            let salvaged = original.salvage(std::slice::from_ref(&file), |bytes| bytes[at] ^= 4);
            let mut certain =
                salvaged.losses.iter().filter(|it| !matches!(it, Loss::MayBeDeleted(_)));
            let (first, second) = (certain.next(), certain.next());
            assert!(
                matches!((first, second), (None | Some(Loss::Lost(_)), None)),
                "{file} at {at}"
            );
        }
    }
}

#[test]
fn every_salvaged_key_is_correct_or_reported_as_a_loss() {
    let seeds = if std::env::var_os("RAFT_TEST_LONG").is_some() { 300 } else { 12 };
    let mut seen = [false; 6];
    for seed in 0..seeds {
        let original = Original::random(seed, [0, 10, 40][(seed / 3 % 3) as usize]);
        let chance = &mut Chance::new(seed, 1);
        for round in 0..12 {
            let all = [Kind::ValueLog, Kind::Index, Kind::Messages];
            let mut files = original.files([&all[..1], &all[1..2], &all[..]][round % 3]);
            files.retain(|_| chance.below(3) > 0);
            for loss in original.salvage(&files, |bytes| corrupt_randomly(chance, bytes)).losses {
                seen[match loss {
                    Loss::Lost(_) => 0,
                    Loss::MayBeDeleted(_) => 1,
                    Loss::MayBeOutdated(_) => 2,
                    Loss::MayBeMissing(_) => 3,
                    Loss::Unnamed(_) | Loss::AnyKey(_) => 4,
                    Loss::Messages(_) => 5,
                }] = true;
            }
        }
    }
    assert_eq!(seen, [true; 6], "every kind of loss must occur");
}

#[test]
fn the_whole_index_is_rebuilt_from_the_records() {
    let mut original = Original::numbered();
    original.apply(put("key3", "new"));
    original.apply(Command::from(Txn::delete(Keys::prefix("key1"))).encode());
    original.checkpoint();
    assert_eq!(original.salvage(&original.files(&[Kind::Index]), Vec::clear).losses, []);
}

#[test]
fn a_key_whose_tombstone_was_collected_does_not_return_silently() {
    let mut leader = Original::numbered();
    leader.apply(Command::from(Txn::delete(Keys::One("key7".into()))).encode());
    for _ in 0..20 {
        leader.apply(put("busy", &"x".repeat(300)));
    }
    leader.apply(Command::DiscardHistory(leader.member.store.revision()).encode());
    leader.member.settle();
    leader.checkpoint();
    assert_eq!(leader.salvage(&leader.files(&[Kind::Index]), Vec::clear).losses, []);

    // This member keeps its own file with the put, and receives the later files without the
    // tombstone. Its seed differs, because file names must be unique in a cluster.
    let mut original = Original::numbered_with_seed(3);
    leader.member.store.defragment();
    leader.member.settle();
    original.member.catch_up(&mut leader.member);
    original.checkpoint();
    let losses = original.salvage(&original.files(&[Kind::Index]), Vec::clear).losses;
    assert!(losses.contains(&Loss::MayBeDeleted("key7".into())), "{losses:?}");
}

#[test]
fn changes_that_a_rewind_has_undone_do_not_return() {
    let mut original = Original::numbered();
    let revision = original.member.store.revision();
    original.apply(put("key3", "bad"));
    original.member.store.rewind(revision).expect("in the history");
    original.member.store.bump_counters(1);
    // Make LSM compaction merge the rewound run with newer ones.
    for number in 0..120 {
        original.apply(put(&format!("more{number}"), ""));
        original.member.settle();
    }
    original.checkpoint();
    assert_eq!(original.salvage(&original.files(&[Kind::Index]), Vec::clear).losses, []);
}

#[test]
fn a_lost_value_does_not_go_back_to_an_older_one() {
    let mut original = Original::numbered();
    original.apply(put("key7", "<newer>"));
    original.checkpoint();
    assert_eq!(original.salvage_without("<newer>").losses, [Loss::Lost("key7".into())]);
    assert_eq!(original.salvage_without("<7>").losses, []);
}

#[test]
fn the_log_is_replayed_unless_it_depends_on_a_lost_value() {
    let if_then_put = |test, key: &'static str| {
        let compares = vec![Compare { key: "key7".into(), test }];
        Command::from(Txn { compares, ..Txn::put(key, "written") }).encode()
    };
    let mut original = Original::numbered();
    original.apply(if_then_put(Test::Modified(CompareOp::Equal, 9), "key7"));
    assert_eq!(records(&original.member.store)[&b"key7"[..]].value(), b"written");
    assert_eq!(original.salvage_without("<7>").losses, []);

    let mut original = Original::numbered();
    original.apply(if_then_put(Test::Value(CompareOp::Equal, "<7>".into()), "other"));
    original.apply(put("unrelated", "kept"));
    let Salvaged { losses, summary, .. } = original.salvage_without("<7>");
    assert_eq!(losses, [Loss::Lost("key7".into()), Loss::MayBeMissing("other".into())]);
    assert_eq!((summary.skipped_entries, summary.renumbered_after), (1, Some(31)));
}

#[test]
fn a_corrupt_message_file_keeps_its_other_messages() {
    let mut original = Original::new(1, SMALL);
    for _ in 0..10 {
        original.apply(message(&[b'm'; 100]));
    }
    original.checkpoint();
    let salvaged = original.salvage(&original.files(&[Kind::Messages]), |bytes| bytes[50] ^= 1);
    assert_eq!(salvaged.losses, [Loss::Messages(0..10)]);
    assert_eq!(salvaged.member.store.messages().iter().filter(|it| *it == [b'm'; 100]).count(), 9);
}
