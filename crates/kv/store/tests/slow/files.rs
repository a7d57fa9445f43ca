//! Tests the on-disk key-value store, using an in-memory store as the oracle.
//!
//! The on-disk store must give the same responses as the oracle, regardless of its size settings
//! and of when flushes, compactions, garbage collection, restarts and transfers happen.

use bytes::Bytes;
use raftwright_replica::{Admission, NotAdmitted, StateMachine, StoreHooks};
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{
    Command, Compare, CompareOp, Keys, Limits, MapImport, Only, Query, Range, ReadError, ReadMode,
    ReadView, Record, Storage, StorageOptions, Store, StoreAnswer, StoreRejection, Test, Txn,
    TxnOp, message,
};

use crate::support::chance::Chance;
use crate::support::changes::changes_of;
use crate::support::member::{COMMAND_MS, Member, TINY, apply_at, empty_store};
use crate::support::saved;

fn options(chance: &mut Chance) -> StorageOptions {
    let mut one_of = |choices: &[u64]| choices[chance.below(choices.len() as u64) as usize];
    StorageOptions {
        cache_bytes: one_of(&[0, 2000, 1 << 20]),
        memtable_bytes: one_of(&[300, 2000, 8000]),
        page_bytes: one_of(&[1, 200, 1000]) as usize,
        compresses: one_of(&[0, 1]) == 1,
    }
}

fn command(chance: &mut Chance, store: &Store) -> Bytes {
    let (oldest, newest) = store.restorable_revisions().into_inner();
    let lease = 1 + chance.below(3);
    let only = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
    let command = match chance.below(40) {
        0 => Command::DiscardHistory(oldest + chance.below(newest - oldest + 1)),
        1 | 39 => Command::Compact(oldest + chance.below(newest - oldest + 1)),
        2 | 3 => Command::GrantLease { id: lease, ttl_ms: (1 + chance.below(100)) * COMMAND_MS },
        4..10 => {
            let value = (chance.below(3) > 0).then(|| chance.value());
            only(TxnOp::Update {
                key: chance.key(),
                value,
                lease: (chance.below(4) > 0).then_some(lease),
            })
        }
        10 if chance.below(4) == 0 => only(TxnOp::Delete(chance.some_keys())),
        10..20 => Command::Txn(chance.full_txn(oldest, newest)),
        20..24 => return message(&chance.value()),
        _ => Txn::put(chance.key(), chance.value()).into(),
    };
    command.encode()
}

fn hash(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.snapshot().unwrap().hash(&mut bytes).unwrap();
    bytes
}

/// Reads a range in batches, as a server does. Each batch is first tried without disk access.
fn read_in_batches(view: &ReadView, range: &Range) -> Result<Vec<Record>, ReadError> {
    let mut rest = Range { only: Only::All, ..range.clone() };
    let mut records = Vec::new();
    loop {
        let batch = match view.read(&rest, ReadMode::Fast) {
            Err(ReadError::WouldBlock) => view.read(&rest, ReadMode::Blocking),
            batch => batch,
        }?;
        records.extend(batch.records);
        let Some(next) = batch.next else { return Ok(records) };
        rest.keys = rest.keys.starting_at(next);
    }
}

fn compare_some_reads(store: &Store, oracle: &Store, chance: &mut Chance) {
    let revision =
        oracle.oldest_revision() + chance.below(oracle.revision() - oracle.oldest_revision() + 2);
    for revision in [0, revision] {
        let range = chance.range(revision);
        let query = Query::Range(range.clone());
        assert_eq!(store.ask(&query), oracle.ask(&query), "{query:?}");
        let read = |store: &Store| read_in_batches(&store.read_view(revision), &range);
        assert_eq!(read(store), read(oracle), "{range:?}");
    }
    let keys = chance.some_keys();
    let changes = |store: &Store| {
        let mut result = changes_of(store, &keys, revision);
        // Each member decides when it frees the records that the compacted revision has replaced.
        if let Ok((changes, _)) = &mut result {
            let compacted = compacted_revision(store);
            for change in changes.iter_mut().filter(|it| it.record.mod_revision() == compacted) {
                change.before = None;
            }
        }
        format!("{result:?}")
    };
    assert_eq!(changes(store), changes(oracle), "{keys:?} after {revision}");
}

fn compare_all(store: &Store, oracle: &Store) {
    assert!(saved(store) == saved(oracle), "the keys or their history differ");
    assert_eq!(hash(store), hash(oracle));
    assert_eq!((store.usage(), store.key_count()), (oracle.usage(), oracle.key_count()));
    for id in oracle.lease_ids() {
        assert_eq!(store.leases().get(id), oracle.leases().get(id));
    }

    let all = |store: &Store| {
        let view = store.map_view();
        let mut records: Vec<Record> = view.all_records().map(Result::unwrap).collect();
        assert!(records.is_sorted_by_key(Record::mod_revision));
        records.sort_by_key(|record| (record.mod_revision(), record.key().to_vec()));
        let mut sizes = Vec::new();
        let add = |key: &[u8], of, bytes| {
            sizes.push(format!("{key:?} {of:?} {bytes}"));
            Ok(())
        };
        view.visit_sizes(add).unwrap();
        sizes.sort();
        (records, sizes)
    };
    assert_eq!(all(store), all(oracle));
}

/// Randomly runs one of the background operations that a server may perform between two commands,
/// or does nothing.
fn disturb(member: &mut Member, chance: &mut Chance) {
    match chance.below(40) {
        0..3 => member.capture(),
        3..8 => member.write_captured(),
        8..20 => (0..chance.below(30)).for_each(|_| _ = member.work()),
        20..30 => _ = member.store.reclaim(),
        30 => member.store.hold_changes(member.store.revision()),
        31 | 32 => member.store.release_changes(u64::MAX),
        34 => member.store.defragment(),
        33 if chance.below(3) == 0 => member.restart().unwrap(),
        _ => {}
    }
}

fn run_with_two_members(seed: u64) {
    let mut chance = Chance::new(seed, [8, 60, 300][seed as usize % 3]);
    let mut members = [0, 1].map(|number| Member::new(2 * seed + number, options(&mut chance)));
    let mut oracle = empty_store();
    let mut log: Vec<(Bytes, Bytes)> = Vec::new();
    members.iter_mut().for_each(Member::use_files);
    let mut absent = None;
    for position in 0..700 {
        let command = command(&mut chance, &oracle);
        let answer = apply_at(&mut oracle, position, &command).unwrap();
        log.push((command, answer));

        for (_, member) in members.iter_mut().enumerate().filter(|(at, _)| Some(*at) != absent) {
            while let Some((command, answer)) = log.get(member.applied) {
                assert_eq!(&member.apply(command), answer, "{:?}", Command::decode(command));
            }
            compare_some_reads(&member.store, &oracle, &mut chance);
            if position % 100 == 99 {
                compare_all(&member.store, &oracle);
            }
            disturb(member, &mut chance);
        }

        let [first, second] = &mut members;
        match absent {
            _ if chance.below(40) > 0 => {}
            None => absent = Some(chance.below(2) as usize),
            Some(at) => {
                let (member, leader) = if at == 0 { (first, second) } else { (second, first) };
                if leader.applied > member.applied.max(log.len() - 1) {
                    member.catch_up(leader);
                    compare_all(&member.store, &oracle);
                    absent = None;
                }
            }
        }
    }
}

#[test]
fn a_store_on_disk_answers_like_a_store_in_memory() {
    let count = std::env::var("RAFT_STORE_SEEDS")
        .map_or(raftwright_testkit::sample(24), |count| count.parse().unwrap());
    for seed in 0..count {
        let run = std::panic::catch_unwind(|| run_with_two_members(seed));
        assert!(run.is_ok(), "seed {seed}");
    }
}

#[test]
fn a_store_that_was_filled_without_files_moves_to_them() {
    let mut member = Member::new(1, TINY);
    let put = |key: u32| Command::from(Txn::put(key.to_string(), vec![7; 1000])).encode();
    member.apply(&put(0));
    member.use_files();
    for key in 1..20 {
        member.apply(&put(key));
    }
    member.checkpoint();
    member.restart().unwrap();
    assert!(member.store.key_count() == 20 && member.file_bytes() > 20_000);
}

/// Returns a member that has applied `count` random commands, its oracle, and the command
/// generator.
fn after_random_commands(seed: u64, count: usize) -> (Member, Store, Chance) {
    let mut chance = Chance::new(seed, 200);
    let mut member = Member::new(seed, TINY);
    let mut oracle = empty_store();
    member.use_files();
    for position in 0..count {
        let command = command(&mut chance, &oracle);
        assert_eq!(member.apply(&command), apply_at(&mut oracle, position, &command).unwrap());
        member.settle();
    }
    member.checkpoint();
    (member, oracle, chance)
}

#[test]
fn corruption_gives_an_error_and_never_a_wrong_answer() {
    let (mut member, oracle, mut chance) = after_random_commands(1, 300);
    let everything = Query::Range(Range::of(Keys::prefix("")));
    let events = Query::Events { keys: Keys::prefix(""), after: oracle.oldest_revision(), skip: 0 };
    let mut noticed = 0;
    for name in member.file_names() {
        let intact = member.disk.read(&name);
        for _ in 0..20 {
            let at = chance.below(intact.len() as u64) as usize;
            member.disk.corrupt(&name, |bytes| bytes[at] ^= 1);
            if member.restart().is_ok() {
                for query in [&everything, &events, &Query::Range(chance.range(0))] {
                    match member.store.ask(query) {
                        StoreAnswer::Rejected(StoreRejection::Unreadable) => noticed += 1,
                        answer => assert_eq!(answer, oracle.ask(query), "byte {at} of {name}"),
                    }
                }
            }
            member.disk.corrupt(&name, |bytes| bytes[at] ^= 1);
        }
    }
    assert!(noticed > 20, "only {noticed} reads have met the damage");
    assert!(member.snapshots.state_files().corruption().is_some());
}

/// Returns members that have applied the same random commands, but have different files.
fn equal_members<const N: usize>(seed: u64, count: usize) -> ([Member; N], Store) {
    let mut chance = Chance::new(seed, 200);
    let mut members: [Member; N] = std::array::from_fn(|at| {
        let options =
            StorageOptions { memtable_bytes: 2048 + 700 * at as u64, page_bytes: 512, ..TINY };
        Member::new(10 * seed + at as u64, options)
    });
    let mut oracle = empty_store();
    members.iter_mut().for_each(Member::use_files);
    for position in 0..count {
        let command = command(&mut chance, &oracle);
        apply_at(&mut oracle, position, &command).unwrap();
        for member in &mut members {
            member.apply(&command);
            member.settle();
        }
    }
    members.iter_mut().for_each(Member::checkpoint);
    (members, oracle)
}

#[test]
fn any_flipped_truncated_or_missing_file_is_repaired_from_a_peer() {
    for seed in 0..3 {
        let ([mut member, peer], oracle) = equal_members(seed, 200);
        let mut chance = Chance::new(seed, 0);
        for round in 0..9 {
            let names = member.file_names();
            // The last round hits the value log and the index at once.
            let count = if round == 8 { names.len() } else { 1 };
            for name in names.iter().cycle().skip(chance.below(64) as usize).take(count) {
                let at = chance.below(member.disk.read(name).len() as u64) as usize;
                match round % 3 {
                    0 => member.disk.corrupt(name, |bytes| bytes[at] ^= 4),
                    1 => member.disk.corrupt(name, |bytes| bytes.truncate(at)),
                    _ => member.disk.take_away(name),
                }
            }
            member.repair(&[&peer]).unwrap_or_else(|error| panic!("{seed}, {round}: {error}"));
            compare_all(&member.store, &oracle);
        }
    }
}

/// Applies the commands to all members, and writes a checkpoint on each.
fn apply_to_all(members: &mut [Member], commands: impl IntoIterator<Item = Bytes>) {
    for command in commands {
        members.iter_mut().for_each(|member| drop(member.apply(&command)));
    }
    members.iter_mut().for_each(Member::checkpoint);
}

fn empty_members<const N: usize>() -> [Member; N] {
    std::array::from_fn(|seed| {
        let mut member = Member::new(seed as u64, SMALL);
        member.use_files();
        member
    })
}

fn put(key: &str, value: impl Into<Bytes>) -> Bytes {
    Command::from(Txn::put(key.to_owned(), value.into())).encode()
}

#[test]
fn a_large_file_without_its_root_is_searched_batch_by_batch() {
    let mut members =
        [Member::new(0, StorageOptions { compresses: false, ..StorageOptions::default() })];
    members[0].use_files();
    apply_to_all(&mut members, (0..100).map(|at| put(&format!("k{at}"), vec![b'v'; 33_333])));
    let [mut member] = members;
    let expected = saved(&member.store);
    let name = member.file_names().into_iter().max_by_key(|name| member.disk.read(name).len());
    member.disk.corrupt(&name.unwrap(), |bytes| {
        assert!(bytes.len() > 3 << 20, "the repair needs several batches");
        bytes.pop();
    });
    member.repair(&[]).unwrap();
    assert!(saved(&member.store) == expected);
}

/// Flips a bit of `text` in the files of a member that contain it.
fn corrupt(member: &Member, text: &str) {
    for name in member.file_names() {
        let found =
            member.disk.read(&name).windows(text.len()).position(|it| it == text.as_bytes());
        if let Some(at) = found {
            member.disk.corrupt(&name, |bytes| bytes[at] ^= 1);
        }
    }
}

#[test]
fn all_members_repair_different_records_of_one_page_and_different_messages() {
    let mut members = empty_members::<3>();
    let puts = (0..3).map(|at| put(&format!("k{at}"), format!("<value {at}>")));
    let texts = (0..3).map(|at| message(format!("<text {at}>{:2000}", "").as_bytes()));
    apply_to_all(&mut members, puts.chain(texts));
    let expected = saved(&members[0].store);
    for (at, member) in members.iter().enumerate() {
        corrupt(member, &format!("<value {at}>"));
        corrupt(member, &format!("<text {at}>"));
    }
    for _ in 0..3 {
        let [member, one, other] = &mut members;
        assert_eq!(member.repair(&[one, other]).unwrap(), 2);
        assert!(saved(&member.store) == expected);
        members.rotate_left(1);
    }
}

#[test]
fn a_record_without_an_intact_copy_is_unrepairable_until_it_is_overwritten_and_compacted() {
    let mut members = empty_members::<2>();
    apply_to_all(&mut members, [put("lost", "<value>"), put("kept", "other")]);
    members.iter().for_each(|member| corrupt(member, "<value>"));
    let [mut member, peer] = members;
    let error = member.repair(&[&peer]).unwrap_err();
    assert!(error.to_string().contains("intact copy of a record of revision 2"), "{error}");

    member.restart().unwrap();
    member.apply(&put("lost", "new"));
    member.apply(&Command::DiscardHistory(member.store.revision()).encode());
    member.checkpoint();
    let expected = Query::Range(Range::of(Keys::prefix("")));
    assert_eq!(member.repair(&[]).unwrap(), 0);
    assert!(
        matches!(member.store.ask(&expected), StoreAnswer::Range { found, .. } if found.count == 2)
    );
}

/// Empties the index files of a member's newest checkpoint. Deleting them would not be enough,
/// because the store has them open.
fn remove_index(member: &Member) {
    let reader = member.snapshots.open(member.snapshots.list().unwrap()[0]).unwrap();
    for listed in reader.state_files().unwrap().iter().filter(|listed| listed.span.is_none()) {
        member.disk.corrupt(&format!("snap/{:016x}.data", listed.file.name()), Vec::clear);
    }
}

/// Deletes a key, and makes enough garbage that the GC sweeps the file with its tombstone.
fn delete_among_garbage(members: &mut [Member], key: &'static str) {
    let delete = Txn { success: vec![TxnOp::Delete(Keys::One(key.into()))], ..Txn::default() };
    let garbage = (0..10).map(|_| put("busy", vec![2; 9000]));
    apply_to_all(members, [Command::Txn(delete).encode()].into_iter().chain(garbage));
    let compact = Command::DiscardHistory(members[0].store.revision()).encode();
    apply_to_all(members, [compact]);
    members.iter_mut().for_each(Member::settle);
    apply_to_all(members, []);
}

#[test]
fn a_member_rebuilds_its_index_alone_without_bringing_back_a_deleted_key() {
    let mut members = empty_members::<1>();
    // The first file stays mostly live, so it keeps the put of the deleted key.
    apply_to_all(&mut members, [put("deleted", "1"), put("large", vec![1; 30_000])]);
    delete_among_garbage(&mut members, "deleted");

    let [mut member] = members;
    assert!(member.file_bytes() < 50_000, "the GC has run");
    let expected = saved(&member.store);
    remove_index(&member);
    member.repair(&[]).unwrap();
    assert!(saved(&member.store) == expected);
}

#[test]
fn a_rebuilt_index_does_not_bring_back_a_key_whose_tombstone_the_leader_collected() {
    let mut members = empty_members::<2>();
    apply_to_all(&mut members, [put("deleted", "1"), put("large", vec![1; 30_000])]);
    delete_among_garbage(&mut members[..1], "deleted");
    let [mut leader, mut member] = members;
    leader.store.defragment();
    leader.settle();
    // The member reuses its own file, which still has the put.
    member.catch_up(&mut leader);

    remove_index(&member);
    let error = member.repair(&[]).unwrap_err();
    assert!(error.to_string().contains("does not show all deletions"), "{error}");
    assert_eq!(member.repair(&[&leader]).unwrap(), 1);
    assert!(saved(&member.store) == saved(&leader.store));
}

/// Returns a member, a peer that has applied a wrong command of the same size, and a correct peer.
fn members_with_a_wrong_peer(command: impl Fn(&str) -> Bytes) -> [Member; 3] {
    let mut members = empty_members::<3>();
    for (member, text) in members.iter_mut().zip(["<right>", "<wrong>", "<right>"]) {
        member.apply(&command(text));
        member.checkpoint();
    }
    members
}

#[test]
fn a_rebuilt_index_does_not_adopt_the_record_of_a_wrong_peer() {
    let [mut member, wrong, right] = members_with_a_wrong_peer(|text| put("key", text.to_owned()));
    corrupt(&member, "<right>");
    remove_index(&member);
    for peers in [[&wrong, &right], [&right, &wrong]] {
        let error = member.repair(&peers).unwrap_err();
        assert!(error.to_string().contains("disagree on a record"), "{error}");
    }
    member.repair(&[&right]).unwrap();
    assert!(saved(&member.store) == saved(&right.store));
}

#[test]
fn a_repair_does_not_adopt_the_message_of_a_wrong_peer() {
    let [mut member, wrong, right] =
        members_with_a_wrong_peer(|text| message(format!("{text}{:5000}", "").as_bytes()));
    corrupt(&member, "<right>");
    member.repair(&[&wrong, &right]).unwrap();
    assert!(saved(&member.store) == saved(&right.store));

    // Without the old file, nothing shows which peer is right.
    for name in member.file_names() {
        member.disk.corrupt(&name, Vec::clear);
    }
    let error = member.repair(&[&wrong, &right]).unwrap_err();
    assert!(error.to_string().contains("disagree on message"), "{error}");
}

#[test]
fn a_large_record_or_message_is_fetched_in_a_response_of_its_own() {
    const LARGE: usize = 1_000_000;
    let mut members = empty_members::<2>();
    let (small, large) = (vec![b's'; 100_000], vec![b'l'; LARGE]);
    let texts = [message(&small[..]), message(&large[..])];
    apply_to_all(&mut members, [put("small", small), put("large", large)].into_iter().chain(texts));
    let [mut member, peer] = members;
    for name in member.file_names() {
        member.disk.corrupt(&name, Vec::clear);
    }
    member.repair(&[&peer]).unwrap();
    assert!((LARGE..LARGE + 1000).contains(&member.response_bytes_max));
    assert!(saved(&member.store) == saved(&peer.store));
}

#[test]
fn a_rebuilt_index_does_not_undo_a_rewind() {
    let [mut member] = empty_members();
    member.apply(&put("key", "old"));
    member.apply(&put("key", "new"));
    member.checkpoint();
    member.store.rewind(2).unwrap();
    member.checkpoint();
    let expected = saved(&member.store);
    remove_index(&member);
    member.repair(&[]).unwrap();
    assert!(saved(&member.store) == expected);
}

fn overwrite(members: &mut [&mut Member], chance: &mut Chance, keys: u64, puts: u64) {
    for number in 0..puts {
        let key = format!("key{:04}", if puts == keys { number } else { chance.below(keys) });
        let put = Command::from(Txn::put(key, vec![7; 1000])).encode();
        for member in members.iter_mut() {
            member.apply(&put);
            member.apply(&Command::DiscardHistory(member.store.revision()).encode());
            member.settle();
        }
    }
}

const SMALL: StorageOptions = StorageOptions { memtable_bytes: 16_000, page_bytes: 2048, ..TINY };

#[test]
fn space_comes_back_after_updates_and_after_a_deletion() {
    let mut member = Member::new(1, SMALL);
    let chance = &mut Chance::new(1, 0);
    member.use_files();
    overwrite(&mut [&mut member], chance, 500, 500);
    for _ in 0..20 {
        overwrite(&mut [&mut member], chance, 500, 100);
        assert!(member.file_bytes() < 500 * 1040 * 18 / 10, "{} bytes", member.file_bytes());
    }

    let delete = Txn { success: vec![TxnOp::Delete(Keys::prefix(""))], ..Txn::default() };
    member.apply(&Command::Txn(delete).encode());
    member.apply(&Command::DiscardHistory(member.store.revision()).encode());
    member.settle();
    assert!(
        member.file_bytes() < 2 * SMALL.memtable_bytes as usize,
        "{} bytes",
        member.file_bytes()
    );
}

#[test]
fn catching_up_transfers_only_missing_and_corrupt_files() {
    let mut leader = Member::new(1, SMALL);
    let mut member = Member::new(2, StorageOptions { memtable_bytes: 11_000, ..SMALL });
    let chance = &mut Chance::new(1, 0);
    leader.use_files();
    member.use_files();
    overwrite(&mut [&mut leader, &mut member], chance, 800, 800);
    overwrite(&mut [&mut leader], chance, 800, 100);
    let (sent, all) = member.catch_up(&mut leader);
    assert!(sent < all / 4, "{sent} of {all} bytes");

    let everything = Query::Range(Range::of(Keys::prefix("")));
    let is_segment = |name: &String| member.disk.read(name).windows(500).any(|it| it == [7; 500]);
    let segment = member.file_names().into_iter().find(is_segment).unwrap();
    member.disk.corrupt(&segment, |bytes| bytes.fill(0));
    assert_eq!(member.store.ask(&everything), StoreAnswer::Rejected(StoreRejection::Unreadable));
    overwrite(&mut [&mut leader], chance, 800, 1);
    let (sent, all) = member.catch_up(&mut leader);
    assert!(sent < all / 4, "{sent} of {all} bytes");
    assert_eq!(member.store.ask(&everything), leader.store.ask(&everything));
    assert_eq!(member.snapshots.state_files().corruption(), None);
}

/// Returns a member whose only value-log file has a corrupt value for the key `bad`.
fn with_a_corrupt_value(cache_bytes: u64, restarts: bool) -> Member {
    // All values are in the same page.
    let mut member = Member::new(1, StorageOptions { cache_bytes, page_bytes: 4096, ..TINY });
    member.use_files();
    for (key, byte) in [("a", 1), ("bad", 7), ("good", 2)] {
        member.apply(&Command::Txn(Txn::put(key, vec![byte; 200])).encode());
    }
    member.checkpoint();
    // Without a restart, the memtable inherits the values.
    if restarts {
        member.restart().unwrap();
    }
    member.store.reclaim();
    // If there is a cache, it now has the value.
    let read = member.store.ask(&Query::Range(Range::of(Keys::One("bad".into()))));
    assert!(matches!(read, StoreAnswer::Range { .. }));

    let find = |bytes: &[u8]| bytes.windows(200).position(|it| it == [7; 200]);
    let name = member.file_names().into_iter().find(|it| find(&member.disk.read(it)).is_some());
    member.disk.corrupt(&name.unwrap(), |bytes| {
        let at = find(bytes).unwrap();
        bytes[at] ^= 1;
    });
    raftwright_log::Scrub::default().step(&member.snapshots, u64::MAX);
    member
}

#[test]
fn a_transaction_that_may_need_a_corrupt_value_is_not_admitted() {
    let only = |op| Txn { success: vec![op], ..Txn::default() };
    let needing = |key: &'static str| {
        let one = Range::of(Keys::One(key.into()));
        let value = Test::Value(CompareOp::Equal, "x".into());
        let range = Test::Range { end: None, test: Box::new(value.clone()) };
        let compare =
            |test| Txn { compares: vec![Compare { key: key.into(), test }], ..Txn::default() };
        [
            compare(value),
            compare(range),
            Txn { failure: vec![TxnOp::Get(one.clone())], ..Txn::default() },
            only(TxnOp::Get(Range { revision: 4, ..one.clone() })),
            only(TxnOp::Get(Range { revision: 99, ..one.clone() })),
            only(TxnOp::Get(Range::of(Keys::From(key.into())))),
            only(TxnOp::Txn(Box::new(only(TxnOp::Get(one))))),
            only(TxnOp::Update { key: key.into(), value: None, lease: Some(0) }),
        ]
    };
    for (cache_bytes, restarts) in [(0, true), (1 << 20, true), (1 << 20, false)] {
        let mut member = with_a_corrupt_value(cache_bytes, restarts);
        // A pending deletion of `a` would make this read reach the next key.
        let first = only(TxnOp::Get(Range { limit: 1, ..Range::of(Keys::prefix("")) }));
        for txn in needing("bad").into_iter().chain([first]) {
            let result = member.store.admits(&Command::Txn(txn.clone()).encode(), 0);
            let names_key =
                matches!(&result, Err(NotAdmitted::Unreadable(why)) if why.contains("\"bad\""));
            assert!(names_key, "{txn:?}: {result:?}");
        }

        let without_value = [
            only(TxnOp::Get(Range { only: Only::Keys, ..Range::of(Keys::prefix("")) })),
            Txn { failure: Vec::new(), ..Txn::cas("bad", None, "new") },
            Txn::put("bad", "new"),
        ];
        let after_put = Txn::cas("bad", Some("new".into()), "newer");
        for txn in needing("good").into_iter().chain(without_value).chain([after_put]) {
            let command = Command::Txn(txn.clone()).encode();
            assert_eq!(member.store.admits(&command, 0), Ok(()), "{txn:?}");
            member.apply(&command);
        }
    }
}

#[test]
fn a_rewind_on_disk_matches_a_rewind_in_memory() {
    for seed in 0..5 {
        let (mut member, mut oracle, _) = after_random_commands(seed, 250);
        let (oldest, newest) = oracle.restorable_revisions().into_inner();
        let revision = oldest.midpoint(newest);
        assert_eq!(member.store.rewind(revision), oracle.rewind(revision));
        compare_all(&member.store, &oracle);
        member.checkpoint();
        member.settle();
        member.restart().unwrap();
        compare_all(&member.store, &oracle);
    }
}

#[test]
fn an_import_on_disk_matches_an_import_in_memory() {
    for (seed, keeps_history) in [(0, true), (1, true), (2, false)] {
        let (mut member, source, _) = after_random_commands(seed, 400);
        let import = |mut map: MapImport| {
            (1..=3).for_each(|id| map.add_lease(id, 5, 5).unwrap());
            for record in source.map_view().all_records().map(Result::unwrap) {
                map.add_change(record.key(), record.value(), record.meta()).unwrap();
            }
            let mut store = map.finish().unwrap();
            store.set_limits(Limits::default());
            store
        };
        let new = || MapImport::new(source.oldest_revision(), keeps_history, u64::MAX).unwrap();
        let oracle = import(new());
        member.store =
            import(new().with_files(member.snapshots.state_files(), &Storage::new(TINY)));
        assert!(member.store.file_stats().index_files > 0);
        compare_all(&member.store, &oracle);
        member.checkpoint();
        member.restart().unwrap();
        member.store.set_limits(Limits::default());
        compare_all(&member.store, &oracle);
    }
}

#[test]
fn admission_on_the_leader_reads_no_files() {
    let (mut member, oracle, mut chance) = after_random_commands(3, 300);
    member.restart().unwrap();
    member.store.set_limits(Limits { map_bytes_max: 1, ..Limits::default() });
    member.file_names().iter().for_each(|name| member.disk.corrupt(name, |bytes| bytes.fill(0)));
    let store = &member.store;
    for _ in 0..200 {
        let command = command(&mut chance, &oracle);
        drop((
            store.admits(&command, 0),
            store.cost(&command),
            store.leader_proposal(raftwright_replica::Term(1), u64::MAX),
        ));
        let watch =
            Query::Events { keys: chance.some_keys(), after: store.oldest_revision(), skip: 0 };
        raftwright_replica::Queries::has_changes(store, &watch.encode(), 0);
        drop(store.newest_view().read(&chance.range(0), ReadMode::Fast));
    }
    drop((store.usage(), store.key_count(), store.file_needs()));
    assert_eq!(member.snapshots.state_files().corruption(), None);
}

/// A state that was rescued from a member without files is a full snapshot.
#[test]
fn a_store_from_a_full_snapshot_moves_to_files() {
    for seed in 0..4 {
        let (_, mut oracle, _) = after_random_commands(seed, 300);
        if seed == 0 {
            oracle.bump_counters(1);
        }
        let mut member = Member::new(seed, TINY);
        member.store.restore(&mut &saved(&oracle)[..]).unwrap();
        member.use_files();
        compare_all(&member.store, &oracle);
        member.checkpoint();
        member.restart().unwrap();
        assert!(member.store.file_stats().index_files > 0);
        compare_all(&member.store, &oracle);
    }
}

#[test]
fn a_cached_list_needs_no_disk_and_no_allocation_per_key() {
    let mut member = Member::new(1, StorageOptions::default());
    member.use_files();
    for number in 0..500 {
        member.apply(&Command::from(Txn::put(format!("key{number:03}"), vec![0; 1024])).encode());
    }
    member.checkpoint();
    let (view, all) = (member.store.newest_view(), Range::of(Keys::ALL));
    assert!(member.store.file_stats().index_files > 0 && view.memtable_bytes() == 0);
    view.read(&all, ReadMode::Blocking).unwrap();
    let used = allocation_counter::measure(|| {
        assert_eq!(view.read(&all, ReadMode::Fast).unwrap().records.len(), 500);
    });
    assert!(used.count_total < 20, "{used:?}");

    let none = view.read_within(&all, 1000, ReadMode::Fast).unwrap();
    assert!(none.is_full && none.records.is_empty() && none.next == Some("key000".into()));
}
