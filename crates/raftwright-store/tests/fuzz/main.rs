//! Fuzz tests for the store's decoders of commands, queries, responses and snapshots. A decoder
//! must not panic or exceed its memory limit. If it accepts an input, encoding the result and
//! decoding it again must give the same value.
#![allow(missing_docs)]

mod checkpoint;
#[path = "../support/mod.rs"]
mod support;

use std::sync::LazyLock;

use bytes::Bytes;
use raftwright_server::{Index, Queries, StateMachine};
use raftwright_store::standby::Step;
use raftwright_store::{
    Answer, Command, Keys, LeaseTtl, Query, Range, Record, RecordMeta, Refusal, Store, message,
};

use raftwright_testkit::fuzz::{Cap, Named, Target, Verdict, fuzz, within};
use support::chance::Chance;
use support::{apply, saved, try_apply};

/// Returns the variant name at the start of a value's `Debug` output.
fn name(debug: &str) -> String {
    debug.chars().take_while(|c| c.is_alphanumeric() || *c == '(').collect()
}

/// Applies random commands to a new store, and returns the store and the commands.
fn lived(seed: u64, steps: u64) -> (Store, Vec<Bytes>) {
    let mut store = support::keeping(6);
    let mut chance = Chance::new(seed, 8);
    let mut commands = vec![message(b"count"), message(b"")];
    for _ in 0..steps {
        commands.push(Command::from(chance.txn(store.revision())).encode());
    }
    commands.iter().for_each(|command| drop(apply(&mut store, command)));
    (store, commands)
}

/// The snapshot of a store after 30 random transactions.
static OLD: LazyLock<Vec<u8>> = LazyLock::new(|| saved(&lived(2, 30).0));

/// Returns a store that was restored from `OLD`.
fn old() -> Store {
    let mut store = support::keeping(6);
    store.restore(&mut &OLD[..]).expect("a snapshot");
    store
}

/// Returns a standby command of each kind, in an order in which a standby accepts most of them.
fn steps() -> Vec<Bytes> {
    let record = Record::checked(b"k", b"v", RecordMeta { lease: 5, ..RecordMeta::created_at(2) })
        .expect("a record");
    let length = (record.as_bytes().len() as u32).to_le_bytes();
    let bytes = Bytes::from([&length, record.as_bytes()].concat());
    let steps = [
        Step::Begin,
        Step::InvalidateUsers,
        Step::NoOp,
        Step::Stage { after: 0, bytes: bytes.slice(..9) },
        Step::Import { after: 1, source: 7, compacted: 1, bytes: bytes.slice(9..) },
        Step::Seen { revision: 2, date_ms: 1000 },
        Step::Publish { after: 0, bytes },
        Step::Compact(2),
        Step::Leases {
            epoch: 1,
            ttls_ms: vec![LeaseTtl { id: 5, ttl_ms: 9000 }, LeaseTtl { id: 6, ttl_ms: 0 }],
        },
        Step::Users(3),
        Step::Problem("why".into()),
        Step::Lifted { epoch: 1 },
        Step::Fence { epoch: 1 },
        Step::Stop { epoch: 2, revision: 2, addresses: vec!["a:1".into(), "b:2".into()] },
        Step::Hold { epoch: 2, address: "a:1".into() },
        Step::Promote { epoch: 2 },
        Step::PromoteAlone,
        Step::Abort { epoch: 2 },
        Step::Diverged("why".into()),
        Step::Reimport { epoch: 1 },
    ];
    steps.map(|step| Command::Standby(step).encode()).into()
}

/// Returns a standby that has applied the first `count` commands from `steps`.
fn standby(count: usize) -> Store {
    let mut store = Store::default();
    steps().iter().take(count).for_each(|step| drop(apply(&mut store, step)));
    store
}

fn target(name: &'static str, check: fn(&[u8]) -> Verdict) -> Target {
    let words: &[&[u8]] = &[&[0; 4], &[0xff; 4], &[1, 0, 0, 0], &[0; 8], b"k", &[2]];
    Target { name, words, bytes_max: 1 << 14, runs: 2000, check }
}

fn named(what: &str, bytes: impl IntoIterator<Item = Bytes>) -> Vec<Named> {
    bytes.into_iter().map(|bytes| (what.to_owned(), bytes.to_vec())).collect()
}

#[test]
fn command() {
    fuzz(&target("command", check_command), || {
        let mut made = named("a command", lived(1, 12).1);
        made.extend(named("a step of a standby", steps()));
        made.extend(named("a fence", [Command::SetFence { id: 7, is_on: true }.encode()]));
        made.extend(named("not a command", [Bytes::new(), Bytes::from_static(&[9, 9])]));
        made
    });
}

fn check_command(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 40 };
    let command = within(cap, input.len(), || Command::decode(&bytes));
    // Applying any input must produce a response, unless the input has a newer format. A rejected
    // input must change nothing.
    let mut store = old();
    let (before, said) = (store.version(Index(0)), store.messages().count());
    let response = try_apply(&mut store, &bytes);
    if let Err(refusal @ Refusal::UnknownFormat { .. }) = command {
        assert!(response.is_err());
        assert_eq!((store.version(Index(0)), store.messages().count()), (before, said));
        return Err(refusal.to_string());
    }
    let response = response.expect("a known format");
    let command = match command {
        Ok(command) => command,
        Err(refusal) => {
            assert_eq!(Answer::decode(&response), Ok(Answer::Refused(refusal)));
            assert_eq!((store.version(Index(0)), store.messages().count()), (before, said));
            return Err(refusal.to_string());
        }
    };
    assert_eq!(command.encode(), bytes);
    if let Command::Standby(_) = command {
        // Whatever state the command leaves a standby in, that state must survive a snapshot and a
        // restore.
        for mut standby in [1, 3, 4, 12, 13].map(standby) {
            apply(&mut standby, &bytes);
            Store::default().restore(&mut &*saved(&standby)).expect("a valid snapshot");
        }
    }
    match &command {
        Command::Message(_) => assert_eq!(store.messages().count(), said + 1),
        _ => drop(Answer::decode(&response).expect("an answer")),
    }
    Ok(name(&format!("{command:?}")))
}

#[test]
fn query() {
    fuzz(&target("query", check_query), || {
        let mut chance = Chance::new(3, 8);
        let mut made = vec![Query::Count];
        for revision in 0..8 {
            made.push(Query::Range(chance.range(revision)));
            made.push(Query::Events { keys: chance.some_keys(), after: revision, skip: 0 });
        }
        let mut made = named("a question", made.iter().map(Query::encode));
        made.extend(named("of a standby", [Query::Standby.encode(), Query::Leases.encode()]));
        made.extend(named("not a question", [Bytes::new(), Bytes::from_static(&[1, 9])]));
        made
    });
}

fn check_query(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 4 };
    let query = within(cap, input.len(), || Query::decode(&bytes));
    let store = old();
    let answer = Answer::decode(&store.query(&input.to_vec().into())).expect("an answer");
    assert!(saved(&store) == *OLD, "a query changed the store");
    match query {
        Ok(query) => {
            assert_eq!(query.encode(), bytes);
            assert_eq!(answer, store.ask(&query));
            Ok(name(&format!("{answer:?}")))
        }
        Err(refusal) => {
            assert_eq!(answer, Answer::Refused(refusal));
            Err(refusal.to_string())
        }
    }
}

#[test]
fn answer() {
    fuzz(&target("answer", check_answer), || {
        let (store, commands) = lived(4, 12);
        let all = Range::of(Keys::prefix(""));
        let ask = |query: Query| store.query(&query.encode());
        let mut made = vec![ask(Query::Count), ask(Query::Range(all))];
        made.extend(
            (0..12).map(|after| ask(Query::Events { keys: Keys::prefix(""), after, skip: 0 })),
        );
        let mut again = lived(4, 0).0;
        let txns = commands.iter().skip(2);
        made.extend(txns.map(|command| apply(&mut again, command)));
        let mut made = named("an answer", made);
        let states = [0, 2, 14].map(|count| standby(count).ask(&Query::Standby).encode());
        made.extend(named("of a standby", states));
        made.extend(named("leases", [standby(14).ask(&Query::Leases).encode()]));
        made.extend(named("not an answer", [Bytes::new(), Bytes::from_static(&[1, 9])]));
        made
    });
}

fn check_answer(input: &[u8]) -> Verdict {
    let bytes = Bytes::copy_from_slice(input);
    let cap = Cap { base: 4096, each: 40 };
    let answer = within(cap, input.len(), || Answer::decode(&bytes));
    let answer = answer.map_err(|refusal| refusal.to_string())?;
    assert_eq!(answer.encode(), bytes);
    Ok(name(&format!("{answer:?}")))
}

#[test]
fn snapshot() {
    fuzz(&target("snapshot", check_snapshot), || {
        let snapshots = [(0, 0), (5, 0), (5, 1), (5, 4), (6, 12), (7, 30)];
        let snapshots = snapshots.map(|(seed, steps)| saved(&lived(seed, steps).0).into());
        let mut made = named("a snapshot", snapshots);
        made.extend(named("a standby", [3, 4, 14, 15].map(|count| saved(&standby(count)).into())));
        made.extend(named("nothing", [saved(&Store::default()).into(), Bytes::new()]));
        made
    });
}

fn check_snapshot(input: &[u8]) -> Verdict {
    let mut store = support::keeping(6);
    // The limit allows for two buffers, the records and the tree.
    let cap = Cap { base: 1 << 18, each: 60 };
    let before = saved(&store);
    let restored = within(cap, input.len(), || store.restore(&mut &input[..]));
    if let Err(error) = restored {
        assert!(saved(&store) == before, "a failed restore changed something");
        return Err(error.to_string());
    }
    assert!(saved(&store) == input, "the restored store has another snapshot");
    // The restored store must be able to serve queries and apply changes.
    let mut chance = Chance::new(9, 8);
    for revision in store.revision().saturating_sub(8)..=store.revision() {
        let range = Query::Range(chance.range(revision));
        drop(store.ask(&range));
        drop(store.ask(&Query::Events { keys: chance.some_keys(), after: revision, skip: 0 }));
    }
    if store.revision() < u64::MAX - 20 {
        for _ in 0..8 {
            apply(&mut store, &Command::from(chance.txn(8)).encode());
        }
        let mut again = support::keeping(6);
        again.restore(&mut &saved(&store)[..]).expect("a valid snapshot");
    }
    Ok("a store".into())
}
