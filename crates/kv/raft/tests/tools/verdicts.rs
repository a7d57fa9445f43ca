//! Tests of `raft log verify` for every state that a data directory can be in. The expected output
//! is in `verdicts.txt`. Regenerate it with `UPDATE_GOLDENFILES=1 cargo test -p raft
//! --test tools verdicts`.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use crate::support::{TestDir, copy_dir, kept};

const PAGE: usize = 4096;
const TABLE: &str = "tests/tools/verdicts.txt";

/// A modification that is applied to a copy of a fixture directory.
type Change = fn(&Path);

/// The test cases. Each has a description, the name of a fixture directory, and a modification.
///
/// - In `two-starts`, segments 00, 01 and 03 form the log, and 02 is a spare.
/// - In `recycled`, the order of the segments is 02, 01, 00, 03, and no block follows the last
///   commit.
/// - In `compacted`, the log begins at the older snapshot.
/// - In `installed`, the log begins at the only snapshot.
const STATES: [(&str, &str, Change); 44] = [
    ("whole", "two-starts", |_| {}),
    ("whole, nothing proves the last commit yet", "recycled", |_| {}),
    ("whole, of a removed member", "removed", |_| {}),
    ("never a member's", "new", |_| {}),
    ("a crash tore the last commit", "torn", |_| {}),
    ("the last commit was damaged", "recycled", |dir| turn(dir, "wal/03.seg", 4 * PAGE + 200)),
    ("the last commit reads as zeros", "recycled", |dir| zero(dir, "wal/03.seg", 4)),
    ("the mark behind the last commit is damaged", "two-starts", |dir| {
        turn(dir, "wal/03.seg", 6 * PAGE)
    }),
    ("something stands behind the end", "two-starts", |dir| turn(dir, "wal/03.seg", 7 * PAGE)),
    ("one copy of a segment's header is damaged", "two-starts", |dir| turn(dir, "wal/01.seg", 100)),
    ("the other copy of a segment's header is damaged", "two-starts", |dir| {
        turn(dir, "wal/03.seg", PAGE + 9)
    }),
    ("SHOWN is lost", "two-starts", |dir| remove(dir, "SHOWN")),
    ("SHOWN is damaged", "two-starts", |dir| {
        turn(dir, "SHOWN", 8);
        turn(dir, "SHOWN", PAGE + 8);
    }),
    ("LOCK is lost", "two-starts", |dir| remove(dir, "LOCK")),
    ("a spare is lost", "two-starts", |dir| remove(dir, "wal/02.seg")),
    ("the body of a proven block is damaged", "two-starts", |dir| {
        turn(dir, "wal/03.seg", 5 * PAGE + 300)
    }),
    ("the header of a proven block is damaged", "two-starts", |dir| {
        turn(dir, "wal/03.seg", 3 * PAGE + 40)
    }),
    ("a proven block reads as zeros", "two-starts", |dir| zero(dir, "wal/03.seg", 5)),
    ("two blocks changed places", "two-starts", |dir| swap(dir, "wal/03.seg", 3, 5)),
    ("the body of a certified block is damaged", "two-starts", |dir| {
        turn(dir, "wal/01.seg", 4 * PAGE)
    }),
    ("the header of a certified block is damaged", "two-starts", |dir| {
        turn(dir, "wal/01.seg", 3 * PAGE)
    }),
    ("two segments are damaged", "two-starts", |dir| {
        turn(dir, "wal/00.seg", 3 * PAGE);
        turn(dir, "wal/01.seg", 4 * PAGE);
    }),
    ("both copies of a segment's header are damaged", "two-starts", |dir| {
        turn(dir, "wal/01.seg", 100);
        turn(dir, "wal/01.seg", PAGE + 100);
    }),
    ("both copies of a segment's header read as zeros", "two-starts", |dir| {
        zero(dir, "wal/01.seg", 0);
        zero(dir, "wal/01.seg", 1);
    }),
    ("a segment is lost", "two-starts", |dir| remove(dir, "wal/01.seg")),
    ("the newest segment is lost with its start", "two-starts", |dir| remove(dir, "wal/03.seg")),
    ("the newest segment is lost", "recycled", |dir| remove(dir, "wal/03.seg")),
    ("the newest segment's header reads as zeros", "recycled", |dir| {
        zero(dir, "wal/03.seg", 0);
        zero(dir, "wal/03.seg", 1);
    }),
    ("a segment was cut", "two-starts", |dir| cut(dir, "wal/01.seg", 5 * PAGE)),
    ("two segments changed places", "two-starts", |dir| {
        let [one, other] = ["wal/00.seg", "wal/01.seg"].map(|name| dir.join(name));
        let kept = read(&one);
        fs::copy(&other, &one).expect("copied");
        fs::write(&other, kept).expect("written");
    }),
    ("a segment of another directory", "two-starts", |dir| {
        reword(
            dir,
            "NODE",
            "cluster 00000000000000000000000000000063",
            &format!("cluster {:032x}", 7),
        );
    }),
    ("NODE is damaged", "two-starts", |dir| turn(dir, "NODE", 30)),
    ("NODE is lost", "two-starts", |dir| remove(dir, "NODE")),
    ("NODE is that of the day before", "two-starts", |dir| {
        fs::copy(kept("new").join("NODE"), dir.join("NODE")).map(drop).expect("copied");
    }),
    ("NODE is of a newer format", "two-starts", |dir| reword(dir, "NODE", "format 3", "format 6")),
    ("a segment is of a newer format", "two-starts", |dir| newer_segment(dir, "wal/03.seg")),
    ("whole, with snapshots", "compacted", |_| {}),
    ("whole, installed from a snapshot", "installed", |_| {}),
    ("the newest snapshot is damaged", "compacted", |dir| turn(dir, "snap/5-2", 165)),
    ("the older snapshot was cut", "compacted", |dir| cut(dir, "snap/4-2", 300)),
    ("the only snapshot is damaged", "installed", |dir| turn(dir, "snap/40-3", 165)),
    ("the only snapshot is lost", "installed", |dir| remove(dir, "snap/40-3")),
    ("NODE is lost beside snapshots", "compacted", |dir| remove(dir, "NODE")),
    ("a snapshot that was never installed is damaged", "installed", |dir| {
        fs::copy(dir.join("snap/40-3"), dir.join("snap/90-4")).map(drop).expect("copied");
    }),
];

fn read(path: &Path) -> Vec<u8> {
    fs::read(path).expect("read")
}

fn change(dir: &Path, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let path = dir.join(name);
    let mut bytes = read(&path);
    change(&mut bytes);
    fs::write(path, bytes).expect("written");
}

fn turn(dir: &Path, name: &str, at: usize) {
    change(dir, name, |bytes| bytes[at] ^= 0x10);
}

fn zero(dir: &Path, name: &str, page: usize) {
    change(dir, name, |bytes| bytes[page * PAGE..(page + 1) * PAGE].fill(0));
}

fn swap(dir: &Path, name: &str, one: usize, other: usize) {
    change(dir, name, |bytes| {
        let kept = bytes[one * PAGE..(one + 1) * PAGE].to_vec();
        bytes.copy_within(other * PAGE..(other + 1) * PAGE, one * PAGE);
        bytes[other * PAGE..(other + 1) * PAGE].copy_from_slice(&kept);
    });
}

fn cut(dir: &Path, name: &str, length: usize) {
    change(dir, name, |bytes| bytes.truncate(length));
}

fn remove(dir: &Path, name: &str) {
    fs::remove_file(dir.join(name)).expect("removed");
}

/// Replaces text in a file and corrects its checksum.
fn reword(dir: &Path, name: &str, from: &str, to: &str) {
    change(dir, name, |bytes| {
        let text = String::from_utf8(bytes.clone()).expect("text").replace(from, to);
        let (body, _) = text.split_once("checksum ").expect("its last line");
        *bytes = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes())).into_bytes();
    });
}

/// Sets the major version to 4, which is too new to read, in both copies of the segment header.
fn newer_segment(dir: &Path, name: &str) {
    change(dir, name, |bytes| {
        for at in [0, PAGE] {
            let page = &mut bytes[at..at + PAGE];
            page[8] = 4;
            let crc = crc32c::crc32c_append(crc32c::crc32c(&page[..12]), &page[16..]);
            let crc = crc32c::crc32c_append(crc, &(at as u64).to_le_bytes());
            page[12..16].copy_from_slice(&crc.to_le_bytes());
        }
    });
}

/// Runs `raft log verify` for one test case, and returns its output and exit code as text.
fn verdict(test_dir: &TestDir, (what, from, change): (&str, &str, Change)) -> String {
    let dir = test_dir.path("d");
    copy_dir(&kept(from), &dir);
    change(&dir);
    let done = test_dir.run(&["log", "verify", "d"]);
    fs::remove_dir_all(dir).expect("removed");
    let code = done.code.expect("an exit code");
    let mut text = format!("## {what}\n");
    done.out.lines().for_each(|line| writeln!(text, "out: {line}").expect("text"));
    done.err.lines().for_each(|line| writeln!(text, "err: {line}").expect("text"));
    writeln!(text, "exit {code}\n").expect("text");
    text
}

#[test]
fn the_output_for_every_state_is_as_expected() {
    let test_dir = TestDir::new();
    let found: String = STATES.iter().map(|state| verdict(&test_dir, *state)).collect();
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(TABLE);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, &found).expect("written");
    }
    let golden = fs::read_to_string(&path).expect("read");
    for (found, golden) in found.split("## ").zip(golden.split("## ")) {
        assert_eq!(found, golden);
    }
    assert_eq!(found.len(), golden.len());
}

/// Every error must contain the path and a next step.
#[test]
fn every_error_contains_a_next_step() {
    let test_dir = TestDir::new();
    for state in STATES {
        let text = verdict(&test_dir, state);
        let rejected =
            ["exit 7\n", "exit 10\n", "exit 11\n"].iter().any(|exit| text.contains(exit));
        assert_eq!(!rejected, text.contains("exit 0\n") || text.contains("exit 3\n"), "{text}");
        let advice = [
            "replace",
            "remove this member",
            "restore the original file",
            "use the version that wrote the data",
            "starting this member repairs",
            "start the server",
        ];
        let told = text.contains(": d/") && advice.iter().any(|advice| text.contains(advice));
        assert_eq!(rejected, told, "{text}");
    }
}
