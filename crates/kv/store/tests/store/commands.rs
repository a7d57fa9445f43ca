//! Tests messages, alarms, limits, and the short descriptions of commands.

use std::io;

use bytes::Bytes;
use raftwright_replica::{
    Admission, Entry, LogId, NotAdmitted, Output, Show, StateMachine, StoreHooks,
};
use raftwright_store::{
    ANSWER_BYTES_MAX, CHANGE_BYTES_MAX, COMMAND_OPS_MAX, Command, KEY_BYTES_MAX, Keys, Limits,
    OPS_MAX, RECORD_BYTES, Store, Txn, TxnOp, message, outline, watcher,
};

/// Applies a message, and returns the response and the printed lines.
fn apply(store: &mut Store, message: &[u8], is_wanted: bool) -> (Bytes, Vec<String>) {
    let (id, command) = (LogId::new(1, 1), raftwright_store::message(message));
    let mut output = Output::new(is_wanted);
    let response = store.apply(Entry::new(id, command.clone()));
    output.show(|| StoreHooks::output(store, &command));
    (response.expect("no error"), shown(&output.into_lines()))
}

fn shown(lines: &[Show]) -> Vec<String> {
    let text = |show: &Show| match show {
        Show::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Show::View(view) => {
            let mut text = Vec::new();
            view.render(&mut text).expect("a Vec takes everything");
            String::from_utf8_lossy(&text).into_owned()
        }
    };
    lines.iter().map(text).collect()
}

#[test]
fn a_command_of_a_newer_version_is_not_skipped() {
    let (id, newer) = (LogId::new(1, 1), Bytes::from_static(&[99]));
    let mut store = Store::default();
    assert!(matches!(store.admits(&newer, 0), Err(NotAdmitted::Invalid(_))));
    let error = store.apply(Entry::new(id, newer)).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::Unsupported);
}

#[test]
fn the_tutorial_example_gives_the_documented_output() {
    let mut store = Store::default();
    assert_eq!(apply(&mut store, b"I like beer.", true), (Bytes::new(), vec![]));
    let count = apply(&mut store, b"count", true);
    assert_eq!(count, ("2".into(), vec!["Count 2".into()]));
    let print = apply(&mut store, b"print", true);
    assert_eq!(print, (Bytes::new(), vec!["Logs [I like beer. count print]".into()]));
}

/// Without this limit, all members could run out of memory at the same time, because they store the
/// same data.
#[test]
fn the_limit_on_memory_is_kept() {
    let limits = Limits { memory_bytes_max: Some(100), ..Limits::default() };
    let mut store = Store::new(limits);
    apply(&mut store, &[b'x'; 60], false);
    let Err(NotAdmitted::Full(what)) = store.admits(&message(&[b'x'; 50]), 0) else {
        panic!("room")
    };
    let expected = "the memory for messages and leases is full: 64 of 100 bytes are used";
    assert!(what.starts_with(expected), "{what}");
    let put = Command::from(Txn::put("beer", "cold")).encode();
    assert_eq!(store.admits(&put, 0), Ok(()), "keys have the quota of the disk");
    assert_eq!(store.admits(&message(b"beer"), 0), Ok(()));
    let delete = Command::from(Txn::delete(Keys::One("beer".into()))).encode();
    assert_eq!(store.admits(&delete, 1000), Ok(()));
    let names: Vec<String> = store.usage().into_iter().map(|fill| fill.what).collect();
    assert_eq!(names, ["text log", "map", "history", "memory"]);

    assert!(!store.is_full());
    apply(&mut store, &[b'x'; 32], false);
    assert!(store.is_full(), "leases fail with the error of a full store, which needs its alarm");
}

#[test]
fn only_exact_matches_of_count_and_print_are_commands() {
    let mut store = Store::default();
    for message in ["counts", "Count", " count", "count ", "count\n", "print.", "PRINT", ""] {
        let applied = apply(&mut store, message.as_bytes(), true);
        assert_eq!(applied, (Bytes::new(), vec![]), "{message:?}");
    }
    assert_eq!(store.messages().count(), 8);
}

#[test]
fn disabling_output_lines_does_not_change_the_response() {
    let mut store = Store::default();
    assert_eq!(apply(&mut store, b"count", false), ("1".into(), vec![]));
    assert_eq!(apply(&mut store, b"print", false), (Bytes::new(), vec![]));
    let (_, lines) = apply(&mut store, b"print", true);
    assert_eq!(lines, ["Logs [count print print]"]);
}

/// These limits determine the effect of a command, the stored part of its response, and the
/// contents of a snapshot. During a rolling upgrade, members of two versions apply the same log,
/// and different limits would make their states diverge. A limit may therefore be changed only
/// through a log entry, so that all members switch at the same index.
#[test]
fn limits_that_must_match_on_all_members_are_unchanged() {
    assert_eq!((OPS_MAX, KEY_BYTES_MAX), (128, 2 << 20));
    assert_eq!((COMMAND_OPS_MAX, CHANGE_BYTES_MAX), (256, 16 << 20));
    assert_eq!((RECORD_BYTES, ANSWER_BYTES_MAX), (36, 16 << 20));
    assert_eq!(raftwright_store::LARGE_OPS_MAX, 131_072);
}

#[test]
fn a_long_print_is_shortened_if_that_is_wanted() {
    let limits = Limits { print_bytes_max: 24, ..Limits::default() };
    let mut store = Store::new(limits);
    for message in [&b"one"[..], b"two", b"three"] {
        apply(&mut store, message, true);
    }
    assert_eq!(apply(&mut store, b"print", true).1, ["Logs [one two three print]"]);
    apply(&mut store, b"four", true);
    let line = "Logs [one two ... 2 more ... four print]";
    assert_eq!(apply(&mut store, b"print", true).1, [line]);
}

#[test]
fn an_alarm_stops_puts_and_is_part_of_a_snapshot() {
    let run = |store: &mut Store, command: Command| {
        store.apply(Entry::new(LogId::new(1, 1), command.encode())).expect("applied")
    };
    let mut first = Store::default();
    run(&mut first, Command::SetAlarm { member: 7, is_on: true });
    run(&mut first, Command::Compact(2));
    let (mut bytes, mut store) = (Vec::new(), Store::default());
    first.snapshot().expect("a snapshot").write(&mut bytes).expect("written");
    store.restore(&mut &*bytes).expect("read");
    assert_eq!((store.alarms().collect(), watcher::compacted_revision(&store)), (vec![7], 2));

    let put = Command::from(Txn::put("beer", "cold")).encode();
    assert!(matches!(store.admits(&put, 0), Err(NotAdmitted::Full(_))));
    let delete = Command::from(Txn::delete(Keys::One("beer".into()))).encode();
    assert_eq!(store.admits(&delete, 0), Ok(()));
    run(&mut store, Command::SetAlarm { member: 7, is_on: false });
    assert_eq!(store.admits(&put, 0), Ok(()));
}

#[test]
fn the_store_is_full_while_it_rejects_puts() {
    let limits = Limits { map_bytes_max: 1000, ..Limits::default() };
    let mut store = Store::new(limits);
    let put = |bytes| Command::from(Txn::put("beer", vec![0; bytes])).encode();
    assert!(!store.is_full());
    assert!(store.admits(&put(1000), 0).is_err() && store.is_full());
    assert!(store.admits(&Command::RenewLeases(vec![1]).encode(), 0).is_ok() && store.is_full());
    assert!(store.admits(&put(1), 0).is_ok() && !store.is_full());
    assert!(store.admits(&put(1000), 0).is_err());
    store.set_limits(Limits::default());
    assert!(!store.is_full(), "the refused put has room now");
    let store = Store::new(Limits { map_bytes_max: 10, ..limits });
    assert!(store.is_full(), "a new leader has refused nothing yet");
}

#[test]
fn commands_are_summarized_in_a_few_words() {
    let txn = |txn: Txn| outline(&Command::from(txn).encode());
    assert_eq!(outline(&message(b"I like beer.")), "I like beer.");
    assert_eq!(outline(&message(&"caf\u{e9}".as_bytes()[..4])), "caf");
    assert_eq!(txn(Txn::put("beer", "cold")), "put beer");
    assert_eq!(txn(Txn::delete(Keys::One("beer".into()))), "del beer");
    assert_eq!(txn(Txn::delete(Keys::prefix("b"))), "del b ...");
    assert_eq!(txn(Txn::cas("beer", Some("cold".into()), "warm")), "cas beer");
    assert_eq!(txn(Txn::default()), "txn");
    let mut other = Txn::cas("beer", None, "warm");
    other.success = vec![TxnOp::Put("wine".into(), "red".into())];
    assert_eq!(txn(other), "txn beer");
}

/// `outline` may be given only the first bytes of a command.
#[test]
fn a_truncated_command_can_be_summarized() {
    let commands = [
        Txn::put("beer", "cold"),
        Txn::cas("beer", Some("cold".into()), "warm"),
        Txn::delete(Keys::prefix("b")),
    ];
    for command in commands.map(|txn| Command::from(txn).encode()) {
        (0..command.len()).for_each(|end| drop(outline(&command.slice(..end))));
    }
    let long = Command::from(Txn::put("k".repeat(100), "v")).encode();
    assert_eq!(outline(&long.slice(..64)), format!("put {}", "k".repeat(50)));
}
