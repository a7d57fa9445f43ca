//! Tests of `raft log` with a checked-in data directory, with corrupt copies of it, and with a
//! directory that is in use.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::support::{TestDir, copy_dir, golden, kept};

const PAGE: usize = 4096;

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

/// Copies the checked-in data directory, flips one bit in the copy, and returns its path.
fn corrupt(test_dir: &TestDir, name: &str, file: &str, at: usize) -> String {
    let dir = test_dir.path(name);
    copy_dir(&golden(), &dir);
    let path = dir.join(file);
    let mut bytes = fs::read(&path).expect("read");
    bytes[at] ^= 1;
    fs::write(path, bytes).expect("written");
    text(&dir).to_owned()
}

#[test]
fn the_stored_directory_is_printed() {
    let (test_dir, dir) = (TestDir::new(), golden());
    let dir = text(&dir);
    assert_eq!(test_dir.ok(&["log", "verify", dir]).out, "intact: 10 entries, last 10@2\n");

    let stat = test_dir.ok(&["log", "stat", dir]).out;
    for line in [
        "node         n1, :9990, member",
        "starts       2",
        "term         2, no vote",
        "last entry   10@2",
        "committed    at least up to index 5",
        "printed      lines up to index 4",
        "file          size  order  start  blocks  first  last  terms  used%",
        "wal/03.seg  64 KiB      4      2       5      6    10      2     43",
    ] {
        assert!(stat.lines().any(|found| found == line), "{line}");
    }
    let stat = test_dir.json(&["log", "stat", dir, "-o", "json"]);
    assert_eq!(
        (&stat["v"], &stat["last_index"], &stat["starts"]),
        (&1.into(), &10.into(), &2.into())
    );
    assert_eq!(stat["segments"].as_array().map(Vec::len), Some(3));

    let blocks = test_dir.ok(&["log", "dump", "--blocks", dir]).out;
    assert!(blocks.contains(
        "  block 11 at 12288, 4 KiB: truncate from 6, entries 6 to 7; synced 9, commit 5\n"
    ));
    assert!(!blocks.contains("command"));
    let void = test_dir.ok(&["log", "dump", dir, "--from", "6", "--to", "6", "-o", "plain"]).out;
    let columns = |line: &str| line.split('\t').take(5).collect::<Vec<_>>().join(" ");
    let rows: Vec<String> = void.lines().map(columns).collect();
    assert_eq!(rows, ["6 1 command void 1000", "6 2 command - 500"]);
}

#[test]
fn both_json_formats_have_the_same_fields() {
    let (test_dir, dir) = (TestDir::new(), golden());
    let document = test_dir.json(&["log", "dump", text(&dir), "-o", "json"]);
    let mut entries = Vec::new();
    for segment in document["segments"].as_array().expect("segments") {
        for block in segment["blocks"].as_array().expect("blocks") {
            entries.extend(block["entries"].as_array().expect("entries").clone());
        }
    }
    let lines = test_dir.ok(&["log", "dump", text(&dir), "-o", "jsonl"]).out;
    let lines: Vec<Value> =
        lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert!(lines.iter().all(|line| line["v"] == 1));
    let of_lines: Vec<&Value> = lines.iter().filter(|line| line["type"] == "entry").collect();
    assert_eq!(entries.len(), 12);
    assert_eq!(of_lines.len(), 12);
    for (entry, line) in entries.iter().zip(of_lines) {
        for name in ["index", "term", "kind", "void", "size", "text_base64"] {
            assert_eq!(entry[name], line[name], "{name} of {line}");
        }
    }
}

#[test]
fn corruption_is_reported_and_a_torn_end_is_not_an_error() {
    let test_dir = TestDir::new();
    // Corrupt the header, and then the body, of block 7. Later blocks prove that this block was
    // durable.
    for (name, at) in [("header", 3 * PAGE + 40), ("body", 3 * PAGE + 1000)] {
        let dir = corrupt(&test_dir, name, "wal/01.seg", at);
        let before = fs::read(Path::new(&dir).join("wal/01.seg")).expect("read");
        let done = test_dir.run(&["log", "verify", &dir]);
        assert_eq!(done.code, Some(7));
        assert!(
            done.out.starts_with("corrupt: ")
                && done.out.contains("wal/01.seg, byte 12288: log index")
        );
        assert!(
            done.err.contains("the member cannot serve until it is repaired")
                && done.err.contains("hint: ")
        );
        let object = test_dir.run(&["log", "verify", &dir, "-o", "json"]);
        let object: Value = serde_json::from_str(&object.out).expect("JSON");
        assert_eq!(
            (&object["intact"], &object["corruptions"][0]["offset"]),
            (&false.into(), &12288.into())
        );
        assert_eq!(object["corruptions"][0]["first_index"], 2);
        // All readable entries are still printed.
        let dump = test_dir.run(&["log", "dump", &dir, "-o", "plain"]);
        assert_eq!(dump.code, Some(7));
        assert!(dump.out.lines().any(|line| line.starts_with("10\t2\tcommand")));
        assert_eq!(fs::read(Path::new(&dir).join("wal/01.seg")).expect("read"), before);
    }
    let dir = corrupt(&test_dir, "last", "wal/03.seg", 6 * PAGE + 40);
    assert_eq!(test_dir.run(&["log", "verify", &dir]).code, Some(7));
    let dir = text(&kept("torn")).to_owned();
    let done = test_dir.ok(&["log", "verify", &dir]);
    assert_eq!(done.out, "intact: 2 entries, last 2@1\n");
    assert!(done.err.contains("incomplete last write: "));
    let entries = test_dir.ok(&["log", "dump", &dir, "-o", "jsonl"]);
    assert!(entries.err.contains("incomplete last write: "), "{}", entries.err);
    let dir = corrupt(&test_dir, "headers", "wal/03.seg", 100);
    let object = test_dir.json(&["log", "verify", &dir, "-o", "json"]);
    let copies = serde_json::json!([{ "file": format!("{dir}/wal/03.seg"), "offset": 0 }]);
    assert_eq!((&object["intact"], &object["corrupt_copies"]), (&true.into(), &copies));
    let dir = corrupt(&test_dir, "node", "NODE", 30);
    assert_eq!(test_dir.run(&["log", "stat", &dir]).code, Some(7));
}

#[test]
fn directories_without_a_log_are_reported() {
    let test_dir = TestDir::new();
    for (dir, error) in [("absent", "cannot open the log"), (".", "not a data directory")] {
        let done = test_dir.run(&["log", "verify", dir]);
        assert_eq!(done.code, Some(3), "{dir}");
        assert!(done.err.contains(error), "{dir}");
        assert!(!test_dir.path("absent").exists());
    }
    copy_dir(&golden(), &test_dir.path("host_9990"));
    assert!(test_dir.run(&["log", "stat", "."]).err.contains("host_9990"));
    for args in [&["log", "verify"][..], &["log", "dump", ".", "--from", "2", "--to", "1"]] {
        assert_eq!(test_dir.run(args).code, Some(2), "{args:?}");
    }
}

/// The server appends entries during the test.
#[test]
fn log_commands_read_the_directory_of_a_running_server() {
    let test_dir = TestDir::new();
    let mut dev = test_dir.start(&["dev", "-n", "1", "--dir", "kept"], std::process::Stdio::null());
    dev.wait_for("Ctrl-C");
    let servers = test_dir.json(&["dev", "ls", "-o", "json"]);
    let row = &servers["servers"][0];
    let (address, data) =
        (row["address"].as_str().expect("text"), row["data"].as_str().expect("text"));
    test_dir.ok(&["log", "append", "\u{1b}[2Jbeer\u{202e}\n", "--endpoints", address]);
    let mut last = BTreeSet::new();
    std::thread::scope(|scope| {
        let appending = scope.spawn(|| {
            for _ in 0..30 {
                test_dir.ok(&["log", "append", "beer", "--endpoints", address]);
            }
        });
        while !appending.is_finished() {
            let seen = test_dir.json(&["log", "verify", data, "-o", "json"]);
            assert_eq!(seen["intact"], true);
            last.insert(seen["last_index"].as_u64().expect("a number"));
        }
    });
    assert!(last.len() > 1, "the log did not grow: {last:?}");
    let dump = test_dir.ok(&["log", "dump", data]).out;
    assert!(dump.contains(r"\u{1b}[2Jbeer\u{202e}\n"), "control characters are escaped");
    assert!(!dump.contains('\u{1b}'));
    test_dir.ok(&["log", "append", "and it runs", "--endpoints", address]);
}
