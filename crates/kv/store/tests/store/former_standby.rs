//! Tests commands and snapshots that a standby of version 0.5.0 has written.

use std::io::{self, ErrorKind};

use raftwright_replica::StateMachine;
use raftwright_store::{Store, StoreAnswer, Txn};

use crate::support::{run, saved, try_apply};

/// Each line has the standby's phase, the command that led to it, and the snapshot.
const RECORDED: &str = include_str!("former_standby.txt");

fn from_hex(text: &str) -> Vec<u8> {
    let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hex");
    (0..text.len()).step_by(2).map(byte).collect()
}

fn assert_names_the_remedy(error: &io::Error) {
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("raft backup snapshot"), "{error}");
}

#[test]
fn only_the_snapshot_of_a_promoted_standby_is_accepted() {
    for line in RECORDED.lines() {
        let words = Vec::from_iter(line.split(' '));
        let (command, snapshot) = (from_hex(words[1]), from_hex(words[2]));
        let mut store = Store::default();
        assert_names_the_remedy(&try_apply(&mut store, &command.into()).expect_err("refused"));

        let restored = store.restore(&mut &*snapshot);
        if words[0] == "promoted" {
            restored.expect("restored");
            assert_eq!(saved(&store), snapshot, "the state hash depends on these bytes");
            assert!(matches!(run(&mut store, Txn::put("c", "")), StoreAnswer::Txn { .. }));
        } else {
            assert_names_the_remedy(&restored.expect_err("refused"));
        }
    }
}
