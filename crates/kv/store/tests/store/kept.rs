//! Tests of the compacted history that a member keeps for undo.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::LogId;
use raftwright_history::{History, Source, Value};
use raftwright_replica::disk_budget::{Space, Volume};
use raftwright_replica::{Entry, Sender, StoreHooks};
use raftwright_store::{
    Command, Keys, Moment, Position, Query, Selection, StorageOptions, Store, StoreAnswer,
    StoreRejection, Txn, Undo,
};
use raftwright_testkit::log::Random;

use crate::support::member::{Member, TINY};

const DAY_MS: u64 = 86_400_000;

struct Asked<'a>(&'a Store);

impl Source for Asked<'_> {
    type Error = StoreRejection;

    fn ask(&self, query: &Query) -> Result<StoreAnswer, StoreRejection> {
        StoreAnswer::decode(&self.0.ask(&Query::decode(&query.encode())?).encode())
    }
}

/// A revision, a key, and its values before and after.
type Row = (u64, Vec<u8>, [Option<Vec<u8>>; 2]);

/// A member, and everything that it has been told.
struct Subject {
    member: Member,
    commands: Vec<Bytes>,
    rows: Vec<Row>,
    values: BTreeMap<Vec<u8>, Vec<u8>>,
    random: Random,
}

impl Subject {
    fn new(seed: u64, undo: Undo) -> Self {
        let mut member = Member::new(seed, TINY);
        member.storage.set_undo(undo);
        member.use_files();
        let (commands, rows, values) = Default::default();
        Self { member, commands, rows, values, random: Random(seed) }
    }

    fn apply(&mut self, command: Command) {
        self.commands.push(command.encode());
        self.member.apply(&command.encode());
    }

    /// Changes a few keys often and others rarely, and compacts now and then.
    fn churn(&mut self, changes: u64) {
        for _ in 0..changes {
            let keys = if self.random.chance(4) { 40 } else { 4 };
            let key = format!("k{:02}", self.random.below(keys)).into_bytes();
            let revision = self.member.store.revision() + 1;
            let value = format!("<{revision:058}>").into_bytes();
            let before = self.values.remove(&key);
            let after = (before.is_none() || !self.random.chance(5)).then_some(value);
            self.apply(Command::Txn(match after.clone() {
                Some(value) => Txn::put(key.clone(), value),
                None => Txn::delete(Keys::One(key.clone().into())),
            }));
            self.values.extend(after.clone().map(|value| (key.clone(), value)));
            self.rows.push((revision, key, [before, after]));
            if self.random.chance(40) {
                self.apply(Command::Compact(revision.saturating_sub(5).max(1)));
                self.member.settle();
            }
            self.member.work();
        }
    }

    fn compact_all(&mut self) {
        self.apply(Command::Compact(self.member.store.revision()));
        self.member.store.reclaim();
        self.member.checkpoint();
        self.member.settle();
    }

    fn restart(&mut self) {
        self.member.restart().unwrap();
        while let Some(command) = self.commands.get(self.member.applied) {
            self.member.apply(command);
        }
    }

    fn pass_time_to(&mut self, now_ms: u64) {
        self.member.snapshots.state_files().set_running_ms(now_ms);
        self.member.settle();
    }

    fn kept_files(&self) -> Vec<String> {
        let is_kept = |name: &String| name.starts_with("undo/") && name.ends_with(".data");
        self.member.disk.names().into_iter().filter(is_kept).collect()
    }

    /// Checks all changes of `keys` that the member claims to know, and returns its reach.
    fn check(&self, keys: &Keys, is_administrator: bool) -> u64 {
        let source = Asked(&self.member.store);
        let history =
            History::open(&source, Selection::of(keys.clone()), is_administrator).unwrap();
        let mut list = history.changes(Position::after(u64::MAX), 0);
        let mut changes = Vec::new();
        while let Some(page) = list.next_page().unwrap() {
            changes.extend(page);
        }
        let mut found = Vec::new();
        let pairs = Vec::from_iter(changes.iter().map(|it| [it; 2]));
        let visit = |at: usize, before: Value, after: Value| {
            let values = [before, after].map(|it| it.record().map(|it| it.value().to_vec()));
            found.push((changes[at].revision(), changes[at].record.key().to_vec(), values));
            Ok(true)
        };
        history.read_values(&pairs, visit).unwrap();

        let reach = history.bounds().reach;
        found.retain(|(revision, ..)| *revision > reach);
        let expected = self.rows.iter().rev().filter(|it| it.0 > reach && keys.contains(&it.1));
        assert_eq!(found, Vec::from_iter(expected.cloned()));
        reach
    }

    fn reach(&self) -> u64 {
        self.check(&Keys::One("k17".into()), true);
        self.check(&Keys::prefix("k0"), true);
        self.check(&Keys::ALL, true)
    }
}

#[test]
fn all_changes_and_their_old_values_outlast_compactions_and_restarts() {
    for seed in 0..8 {
        let mut subject = Subject::new(seed, Undo::Period(DAY_MS));
        for _ in 0..6 {
            subject.churn(120);
            assert_eq!(subject.reach(), 1, "seed {seed}");
            subject.restart();
            assert_eq!(subject.reach(), 1, "seed {seed}");
        }
        assert!(subject.kept_files().len() > 5);
        let compacted = subject.member.store.oldest_revision() + 1;
        assert_eq!(subject.check(&Keys::ALL, false), compacted);
    }
}

#[test]
fn changes_expire_after_the_period_also_across_a_restart() {
    let mut subject = Subject::new(1, Undo::Period(DAY_MS));
    subject.pass_time_to(1);
    subject.churn(300);
    subject.pass_time_to(DAY_MS / 4);
    subject.churn(300);
    subject.compact_all();
    subject.pass_time_to(DAY_MS / 2);
    subject.pass_time_to(DAY_MS);
    subject.restart();
    subject.pass_time_to(1);
    assert_eq!(subject.reach(), 1);

    subject.pass_time_to(1 + DAY_MS / 4);
    assert_eq!(subject.reach(), 301);
    assert_eq!(subject.member.store.file_stats().undo_ms, DAY_MS);
    subject.pass_time_to(1 + DAY_MS / 2);
    assert_eq!((subject.reach(), subject.kept_files()), (601, Vec::new()));
}

#[test]
fn the_oldest_files_give_way_on_a_short_disk() {
    let mut subject = Subject::new(2, Undo::Period(DAY_MS));
    subject.churn(60);
    subject.compact_all();
    let files = subject.member.snapshots.state_files();
    let kept = files.kept().unwrap();
    assert!(kept.bytes() > 0 && !kept.fit_to_disk(Volume::default()));

    assert!(kept.fit_to_disk(Volume { size: Space::Bytes(1 << 30), free: Space::Bytes(1 << 20) }));
    assert_eq!(subject.kept_files(), Vec::<String>::new());
    assert!(subject.reach() > 1);
    subject.churn(100);
    subject.restart();
    assert!(subject.reach() > 100 && subject.kept_files().is_empty());
}

#[test]
fn a_lost_or_corrupt_file_shortens_the_reach_and_needs_no_repair() {
    for fault in 0..3 {
        let mut subject = Subject::new(3, Undo::Period(DAY_MS));
        subject.churn(400);
        subject.compact_all();
        let mut names = subject.kept_files();
        names.sort_by_key(|name| (name.len(), name.clone()));
        let name = &names[names.len() / 2];
        match fault {
            0 => subject.member.disk.corrupt(name, |bytes| bytes[50] ^= 1),
            _ => subject.member.disk.take_away(name),
        }
        if fault == 2 {
            subject.restart();
            assert!(subject.member.store.file_stats().undo_revision > 1);
        }
        assert!((2..400).contains(&subject.reach()), "fault {fault}");
        assert_eq!(subject.member.snapshots.state_files().corruption(), None);
    }
}

#[test]
fn a_snapshot_from_the_leader_begins_a_new_history() {
    let [mut leader, mut follower] = [4, 4].map(|seed| Subject::new(seed, Undo::Period(DAY_MS)));
    // The members' files must have different names.
    follower.member = Subject::new(5, Undo::Period(DAY_MS)).member;
    follower.churn(200);
    leader.churn(400);
    leader.compact_all();
    follower.member.catch_up(&mut leader.member);
    follower.rows = leader.rows;
    follower.member.settle();
    assert_eq!((follower.reach(), follower.kept_files()), (401, Vec::new()));
}

#[test]
fn a_defragmentation_erases_everything_and_a_period_of_zero_keeps_nothing() {
    for period_ms in [DAY_MS, 0] {
        let mut subject = Subject::new(6, Undo::Period(period_ms));
        subject.churn(300);
        subject.compact_all();
        assert_eq!(subject.reach(), if period_ms == 0 { 301 } else { 1 });

        subject.member.store.defragment();
        subject.member.settle();
        assert!(!subject.member.store.is_defragmenting());
        subject.restart();
        assert_eq!((subject.reach(), subject.kept_files()), (301, Vec::new()));
        let old_values = subject.rows.iter().filter_map(|(_, _, [before, _])| before.as_ref());
        let contents =
            subject.member.disk.names().into_iter().flat_map(|it| subject.member.disk.read(&it));
        let contents = Vec::from_iter(contents);
        assert!(
            old_values.into_iter().all(|value| memchr::memmem::find(&contents, value).is_none())
        );
    }
}

#[test]
fn a_search_keeps_only_the_selected_keys() {
    let keys = Keys::prefix("k1");
    let mut subject = Subject::new(7, Undo::Search(Selection::of(keys.clone())));
    subject.churn(600);
    subject.compact_all();
    assert_eq!((subject.check(&keys, true), subject.kept_files()), (1, Vec::new()));
}

#[test]
fn authors_and_dates_outlast_their_place_in_the_replicated_state() {
    let mut member =
        Member::new(8, StorageOptions { memtable_bytes: 1 << 20, ..StorageOptions::default() });
    member.storage.set_undo(Undo::Period(DAY_MS));
    member.use_files();
    let user = |revision: u64| format!("{revision:0200}");
    for revision in 2..4000 {
        for command in [Txn::put("k", "v").into(), Command::Compact(revision)] {
            let mut entry = Entry::new(LogId::new(revision, 1), command.encode());
            (entry.date_ms, entry.version) = (1000 * revision, 1);
            member
                .store
                .apply_from(entry, Sender { user: &user(revision), address: None })
                .unwrap();
        }
    }
    for _ in 0..2 {
        let source = Asked(&member.store);
        let history = History::open(&source, Selection::of(Keys::ALL), true).unwrap();
        let mut changes =
            history.changes(Position::after(u64::MAX), 0).next_page().unwrap().unwrap();
        history.attribute(&mut changes).unwrap();
        assert!(changes.len() == 3998 && changes.iter().all(|it| it.is_by(&user(it.revision()))));
        for revision in [2, 300, 3999] {
            assert_eq!(
                history.moment(1000 * revision + 5, u64::MAX),
                Ok(Moment::Revision(revision))
            );
        }
        member.checkpoint();
        member.restart().unwrap();
    }
    assert_eq!(member.disk.names().iter().filter(|it| it.starts_with("undo/")).count(), 2);
}

#[test]
fn a_time_before_the_first_date_names_the_last_revision_without_one() {
    let mut store = Store::default();
    for (index, version) in (1..).zip([0, 0, 1, 1]) {
        let command = Command::from(Txn::put("k", "v")).encode();
        let mut entry = Entry::new(LogId::new(index, 1), command);
        (entry.date_ms, entry.version) = (1000 * index, version);
        store.apply_from(entry, Sender { user: "alice", address: None }).unwrap();
    }
    let source = Asked(&store);
    let history = History::open(&source, Selection::of(Keys::ALL), true).unwrap();
    assert_eq!(history.moment(2500, u64::MAX), Ok(Moment::TooEarly { undated: 3 }));
}
