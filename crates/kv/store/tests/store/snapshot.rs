//! Tests that a snapshot of the store contains the state at the time when it was taken, and that it
//! can be restored.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use bytes::Bytes;
use raftwright_replica::{Admission, Index, NotAdmitted, Queries, StateMachine, Usage};
use raftwright_store::{
    Command, Keys, Limits, Query, Range, Store, StoreAnswer, Txn, TxnOp, message,
};

use crate::support::chance::Chance;
use crate::support::{apply, keeping, saved, written};

fn store() -> Store {
    keeping(20)
}

fn command(chance: &mut Chance, revision: u64) -> Bytes {
    match chance.below(12) {
        0 => message(b"count"),
        1 => message(&vec![b'm'; chance.below(3000) as usize]),
        2 if chance.below(8) == 0 => message(&vec![b'm'; 70_000]),
        _ => Command::from(chance.txn(revision)).encode(),
    }
}

/// Returns everything that can be read from the store: all keys and events at every revision, and
/// the messages.
fn everything(store: &Store) -> Vec<Bytes> {
    let ask = |query: Query| store.query(&query.encode());
    let at = |revision| ask(Query::Range(Range { revision, ..Range::of(Keys::prefix("")) }));
    let after = |after| ask(Query::Events { keys: Keys::prefix(""), after, skip: 0 });
    let mut all: Vec<Bytes> = (0..=store.revision()).flat_map(|n| [at(n), after(n)]).collect();
    all.push(ask(Query::Count));
    all.extend(store.messages().iter().map(Bytes::copy_from_slice));
    all
}

#[test]
fn equal_commands_lead_to_equal_snapshots_also_after_a_restore() {
    for seed in 0..20 {
        let mut chance = Chance::new(seed, 30);
        let (mut one, mut other) = (store(), store());
        let mut middle = None;
        for step in 0..300 {
            if step == 150 {
                middle = Some((one.snapshot().expect("no error"), saved(&one), everything(&one)));
            }
            let command = command(&mut chance, one.revision());
            let answer = apply(&mut one, &command);
            assert_eq!(answer, apply(&mut other, &command), "seed {seed}");
            if let Some((_, bytes, state)) = &middle
                && step == 150
            {
                other = store();
                other.restore(&mut &bytes[..]).expect("a snapshot");
                assert_eq!(&everything(&other), state, "seed {seed}");
                assert_eq!(apply(&mut other, &command), answer, "seed {seed}");
            }
        }
        let (snapshot, bytes, _) = middle.expect("a snapshot in the middle");
        assert!(
            written(&*snapshot) == bytes,
            "seed {seed}: a snapshot that is written later differs"
        );
        assert!(saved(&one) == saved(&other), "seed {seed}: two members differ");
        assert_eq!(everything(&one), everything(&other), "seed {seed}");
        assert_eq!(one.version(Index(0)), other.version(Index(0)));
    }
}

/// Covers snapshots in which the first chunk of the history is partly compacted, and the last chunk
/// is not full.
#[test]
fn later_commands_do_not_change_a_snapshot() {
    let new = || keeping(700);
    let mut chance = Chance::new(1, 200);
    let mut one = new();
    let mut held = Vec::new();
    for step in 0..2200 {
        let command = Command::from(chance.txn(one.revision())).encode();
        apply(&mut one, &command);
        if step % 350 == 349 {
            held.push((one.snapshot().expect("no error"), saved(&one)));
        }
    }
    for (snapshot, bytes) in held {
        assert!(written(&*snapshot) == bytes, "a snapshot that is written later differs");
        let mut other = new();
        other.restore(&mut &bytes[..]).expect("a snapshot");
        assert!(saved(&other) == bytes, "a restored store differs");
    }
}

/// Returns a small store. The next test contains the expected bytes of its snapshot.
fn small() -> Store {
    let mut store = store();
    apply(&mut store, &message(b"beer"));
    for txn in [Txn::put("k", "v"), Txn::put("k", "w"), Txn::delete(Keys::prefix("k"))] {
        apply(&mut store, &Command::from(txn).encode());
    }
    apply(&mut store, &Command::from(Txn::put("z", "")).encode());
    store
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn the_snapshot_formats_do_not_change() {
    let number = |number: u64| hex(&number.to_le_bytes());
    let record = |key: &str, value: &str, numbers: [u64; 3]| {
        let [created, modified, version] = numbers.map(number);
        let length = hex(&(36 + key.len() as u32 + value.len() as u32).to_le_bytes());
        let head = format!("{length}{created}{modified}{version}{}", number(0));
        format!("{head}01000000{}{}", hex(key.as_bytes()), hex(value.as_bytes()))
    };
    let text = format!("04{}{}0400000062656572", number(0), number(1));
    let current = format!("{}{}", number(1), record("z", "", [5, 5, 1]));
    // The record that each revision replaced: none, `v`, `w`, none.
    let replaced = [("k", "", [0, 0, 0]), ("k", "v", [2, 2, 1]), ("k", "w", [2, 3, 2])];
    let replaced = replaced.into_iter().chain([("z", "", [0, 0, 0])]).zip(2..);
    let change = |((key, value, numbers), revision)| {
        format!("{}{}", number(revision), record(key, value, numbers))
    };
    let changes: String = replaced.map(change).collect();
    let map = format!("{}{}{current}{}{changes}", number(5), number(1), number(4));
    let no_leases_or_flags = number(0).repeat(4) + "00000000" + &number(0);
    assert_eq!(hex(&saved(&small())), format!("{text}{map}{no_leases_or_flags}"));

    let put = Command::from(Txn::put("k", "v")).encode();
    assert_eq!(hex(&put), "02000000000100000000010000006b010000007600000000");
    assert_eq!(hex(&message(b"m")), "016d");
    let query = Query::Events { keys: Keys::prefix("k"), after: 2, skip: 0 };
    assert_eq!(
        hex(&query.encode()),
        format!("010101010000006b010000006c{}{}", number(2), number(0))
    );
    let answer = small().ask(&Query::Range(Range::of(Keys::prefix(""))));
    let found = format!("{}0001000000{}", number(1), record("z", "", [5, 5, 1]));
    assert_eq!(hex(&answer.encode()), format!("0101{}{found}", number(5)));
}

#[test]
fn invalid_snapshots_are_rejected_and_change_nothing() {
    let bytes = saved(&small());
    let mut store = store();
    apply(&mut store, &message(b"kept"));
    let before = saved(&store);
    for length in 0..bytes.len() {
        let error = store.restore(&mut &bytes[..length]).expect_err("an incomplete snapshot");
        assert_eq!(error.kind(), ErrorKind::UnexpectedEof, "{length} bytes: {error}");
        assert!(saved(&store) == before, "{length} bytes changed the store");
    }
    let mut newer = bytes.clone();
    newer[0] = 9;
    let error = store.restore(&mut &newer[..]).expect_err("a newer format");
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert_eq!(error.to_string(), "the store's snapshot has format 9; this version reads 4 and 6");
    let longer = [&bytes[..], &[0]].concat();
    let error = store.restore(&mut &longer[..]).expect_err("additional bytes").to_string();
    assert_eq!(error, "the store's snapshot is corrupt: unexpected data after the end");
    assert!(saved(&store) == before);
}

/// Restoring must detect any change that makes the numbers in a snapshot inconsistent. Only lease
/// IDs of old versions and values may have arbitrary contents, and a complete history may also have
/// been compacted at revision 1 or 2.
#[test]
fn inconsistent_histories_are_rejected() {
    let bytes = saved(&small());
    let (text, leases, values) = (1 + 8 + 8 + 4 + 4, 2 * 8, 2);
    let (mut taken, mut why) = (0, BTreeSet::new());
    for place in text..bytes.len() {
        for flip in [1, 2, 4, 0x80] {
            let mut changed = bytes.clone();
            changed[place] ^= flip;
            match store().restore(&mut &changed[..]) {
                Ok(()) => taken += 1,
                Err(error) => drop(why.insert(error.to_string())),
            }
        }
    }
    assert_eq!(taken, 4 * (leases + values) + 2);
    let corrupt = |what| format!("the store's snapshot is corrupt: {what}");
    for what in [
        "a change does not follow from its key's previous version",
        "a change is missing from the history",
        "invalid key-value record",
        "a revision is missing: ",
        "the history is out of order",
        "invalid revisions: ",
    ] {
        assert!(why.iter().any(|error| error.starts_with(&corrupt(what))), "{what}: {why:#?}");
    }
}

#[test]
fn commands_without_space_are_rejected() {
    let mut store =
        Store::new(Limits { text_bytes_max: 20, map_bytes_max: 100, ..Limits::default() });
    let full = |store: &Store, command: Bytes| match store.admits(&command, 0) {
        Ok(()) => String::new(),
        Err(NotAdmitted::Full(what)) => what,
        Err(other) => panic!("{other:?}"),
    };
    assert_eq!(full(&store, message(&[b'm'; 16])), "");
    let said = full(&store, message(&[b'm'; 17]));
    assert_eq!(
        said,
        "the message log is full: 0 of 20 bytes are used, and this request needs 21 more"
    );
    apply(&mut store, &message(b"01234567"));
    assert_eq!(full(&store, message(b"abcd")), "");
    assert!(
        full(&store, message(b"abcde"))
            .contains("12 of 20 bytes are used, and this request needs 9 more")
    );
    let put = |bytes| Command::from(Txn::put("k", vec![b'v'; bytes])).encode();
    assert_eq!(full(&store, put(63)), "");
    let said = full(&store, put(64));
    assert_eq!(
        said,
        "the key-value store is full: 0 of 100 bytes are used, and this request needs 101 more"
    );
    apply(&mut store, &put(63));
    assert!(full(&store, put(0)).contains("100 of 100 bytes are used"));
    assert_eq!(full(&store, Command::from(Txn::delete(Keys::prefix(""))).encode()), "");
    let fill = |what: &str, bytes, bytes_max| Usage {
        what: what.into(),
        bytes,
        bytes_max,
        evicts: what == "history",
    };
    assert_eq!(
        store.usage(),
        [fill("text log", 12, 20), fill("map", 100, 100), fill("history", 0, 0)]
    );
    store.set_limits(Limits::default());
    assert_eq!(full(&store, put(1000)), "");
}

#[test]
fn commands_in_progress_count_until_they_are_applied() {
    let store = Store::new(Limits { text_bytes_max: 20, map_bytes_max: 1000, ..Limits::default() });
    let put = Command::from(Txn::put("k", "v")).encode();
    assert_eq!(store.admits(&message(b"0123456789"), 6), Ok(()));
    let soon = |what: &str, max| {
        let text = format!("the {what} may be full soon: 0 of {max} bytes are used");
        Err(NotAdmitted::Undecided(text))
    };
    assert_eq!(store.admits(&message(b"0123456789"), 7), soon("message log", 20));
    assert_eq!(store.admits(&message(b"0123456789"), u64::MAX), soon("message log", 20));
    // The records of a transaction may take up to four times the size of its command.
    assert_eq!(store.admits(&put, 240), Ok(()));
    assert_eq!(store.admits(&put, 241), soon("key-value store", 1000));
    let delete = Command::from(Txn::delete(Keys::prefix(""))).encode();
    assert_eq!(store.admits(&delete, u64::MAX), Ok(()));
}

#[test]
fn a_put_takes_less_than_four_times_the_size_of_its_command() {
    for ops in [1, 2, 128] {
        let put = |n: u8| TxnOp::Put(Bytes::from(vec![n + 1]), Bytes::new());
        let txn = Txn { success: (0..ops).map(put).collect(), ..Txn::default() };
        let command = Command::from(txn).encode();
        let mut store = store();
        let StoreAnswer::Txn { .. } =
            StoreAnswer::decode(&apply(&mut store, &command)).expect("an answer")
        else {
            panic!("a successful transaction")
        };
        let [_, map, _] = &store.usage()[..] else { panic!("three limits") };
        assert_eq!(map.bytes, u64::from(ops) * 37);
        assert!(map.bytes <= 4 * command.len() as u64);
    }
}

#[test]
fn invalid_commands_are_always_rejected() {
    let unknown = |format| {
        let text = format!("format {format} is not supported by this version");
        Err(NotAdmitted::Invalid(text))
    };
    assert_eq!(store().admits(&Bytes::from_static(&[99]), 0), unknown(99));
    assert_eq!(store().admits(&Bytes::new(), 0), unknown(0));
}

#[test]
fn only_changes_of_the_requested_keys_end_a_wait() {
    let mut store = store();
    let put = |store: &mut Store, key: &str| {
        let since = store.version(Index(0));
        apply(store, &Command::from(Txn::put(key.to_owned(), "cold")).encode());
        since
    };
    let asks = |prefix: &'static str, after| {
        Query::Events { keys: Keys::prefix(prefix), after, skip: 0 }.encode()
    };
    let since = put(&mut store, "beer/1");
    assert!(store.has_changes(&asks("beer/", 1), since) && store.has_changes(&asks("", 1), since));
    assert!(!store.has_changes(&asks("wine/", 1), since), "a change of another key");
    assert!(!store.has_changes(&asks("beer/", 2), since), "a known change");
    assert!(
        !store.has_changes(&asks("beer/", 1), store.version(Index(0))),
        "there is no newer change"
    );
    let since = store.version(Index(0));
    apply(&mut store, &message(b"I like beer."));
    assert!(!store.has_changes(&asks("wine/", 2), since), "a message is not a change of a key");
    assert!(
        store.has_changes(&Query::Count.encode(), since) && store.has_changes(&Bytes::new(), since)
    );
    let since = put(&mut store, "wine/1");
    (0..5).for_each(|_| _ = put(&mut store, "water"));
    assert!(store.has_changes(&asks("wine/", 2), since), "other changes after it");
    assert!(!store.has_changes(&asks("wine/", 2), store.version(Index(0)) - 5));
    (0..40).for_each(|_| _ = put(&mut store, "water"));
    let since = store.version(Index(0)) - 1;
    assert!(
        store.has_changes(&asks("wine/", 2), since),
        "the history of these changes was removed"
    );
}

#[test]
fn invalid_queries_receive_an_error() {
    let answer = |query: &[u8]| {
        StoreAnswer::decode(&store().query(&query.to_vec().into())).map(|answer| answer.encode())
    };
    for query in [&b""[..], b"\x01", b"\x01\x07", b"\x02\x00", b"\x01\x02\x00"] {
        let answer = answer(query).expect("an answer");
        assert_eq!(answer.get(1), Some(&4), "{query:?}: {answer:?}");
    }
}

#[test]
fn a_message_needs_little_more_memory_than_its_text() {
    for (bytes, count) in [(0, 200_000), (20, 200_000), (3000, 3000), (70_000, 200)] {
        let text = vec![b'm'; bytes];
        let mut store = store();
        let used = allocation_counter::measure(|| {
            (0..count).for_each(|_| drop(apply(&mut store, &message(&text))));
        });
        // The slack allows for the chunk lists, which grow by doubling.
        let most = count * (bytes as i64 + 32) + 16 * 1024;
        assert!(used.bytes_current <= most, "{count} of {bytes}: {}", used.bytes_current);
    }
}
