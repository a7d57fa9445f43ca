//! Tests of `raft dev`: its subcommands, its keyboard shortcuts, and persistent data directories.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use rustix::fs::{Mode, OFlags};
use rustix::termios::{LocalModes, tcgetattr};
use serde_json::Value;

use crate::support::{Running, TestDir, terminal, wait_until_free};

/// Starts `raft dev` and waits for its server table.
fn begin(test_dir: &TestDir, args: &[&str]) -> Running {
    let mut dev = test_dir.start(args, Stdio::null());
    dev.wait_for("Ctrl-C");
    dev
}

fn rows(test_dir: &TestDir, dir: &str) -> Vec<Value> {
    let servers = test_dir.json(&["dev", "ls", "--dir", dir, "-o", "json"]);
    servers["servers"].as_array().expect("servers").clone()
}

fn field<'a>(row: &'a Value, name: &str) -> &'a str {
    row[name].as_str().expect("text")
}

fn endpoints(rows: &[Value]) -> String {
    rows.iter().map(|row| field(row, "address")).collect::<Vec<_>>().join(",")
}

#[test]
fn subcommands_control_the_local_cluster() {
    let test_dir = TestDir::new();
    assert_eq!(test_dir.run(&["dev", "ls"]).code, Some(3), "there is no local cluster");
    let mut dev = begin(&test_dir, &["dev", "--dir", "kept"]);
    // The servers may elect a leader before the table is printed.
    dev.wait_until_said(" is the leader in term ");
    let all = rows(&test_dir, "kept");
    assert_eq!(all.len(), 3);
    assert_eq!(all.iter().filter(|row| row["role"] == "leader").count(), 1);

    let killed = test_dir.json(&["dev", "kill", "leader", "-o", "json"]);
    let killed = killed["server"].as_str().expect("text").to_owned();
    dev.wait_for(&format!("{killed} exited (signal 9), 2 still running"));
    dev.wait(|line| line.contains(" is the leader in term ") && !line.contains(&killed));
    let down = rows(&test_dir, "kept").into_iter().find(|row| row["address"] == *killed);
    assert_eq!(down.map(|row| row["process"].clone()), Some(Value::Null));
    assert_eq!(test_dir.run(&["dev", "kill", &killed]).code, Some(1), "the server is not running");
    test_dir.ok(&["log", "append", "beer", "--endpoints", &endpoints(&all)]);

    // A stopped server can still be addressed by its ID.
    let id = all.iter().find(|row| row["address"] == *killed).expect("a row of this server")["id"]
        .clone();
    test_dir.ok(&["dev", "restart", &format!("n{id}")]);
    dev.wait_for(&format!("{killed} restarted as process"));
    let line = dev.wait_for("listening at ");
    assert_eq!(
        line,
        format!("{killed}  listening at {killed}, this machine only"),
        "no escape codes"
    );
    test_dir.ok(&["dev", "restart", &killed]);
    let added = test_dir.json(&["dev", "add", "-o", "json"]);
    dev.wait_for("is a member with the ID n");
    assert_eq!(rows(&test_dir, "kept").len(), 4);
    let log = test_dir.ok(&["dev", "logs", added["server"].as_str().expect("text")]).out;
    assert!(log.contains("listening at "));
    assert_eq!(test_dir.run(&["dev", "kill", ":1"]).code, Some(3));
    assert_eq!(test_dir.run(&["dev", "logs", "leader", "--dir", "other"]).code, Some(3));
}

#[test]
fn a_server_is_added_although_the_leader_is_cut_off() {
    let test_dir = TestDir::new();
    let mut dev = begin(&test_dir, &["dev", "--dir", "kept"]);
    dev.wait_until_said(" is the leader in term ");
    test_dir.ok(&["dev", "cut", "leader"]);
    test_dir.ok(&["dev", "add"]);
}

#[test]
fn clients_find_the_servers_by_default() {
    let test_dir = TestDir::new();
    let mut dev = begin(&test_dir, &["dev", "--dir", "kept"]);
    let first = field(&rows(&test_dir, "kept")[0], "address").to_owned();
    test_dir.ok(&["dev", "kill", &first]);
    dev.wait_for(&format!("{first} exited"));
    test_dir.ok(&["log", "append", "again"]);
    test_dir.ok(&["-C", "clientcommand", "-m", "count"]);
    dev.wait_for(" Count 2");
    // A server that was added later is also an endpoint.
    test_dir.ok(&["dev", "add"]);
    let listed = test_dir.run(&["status", "-o", "json"]).out;
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    assert_eq!(listed["members"].as_array().map(Vec::len), Some(4), "{listed}");
    // For a long message log, only the first and last messages are printed.
    for _ in 0..3 {
        test_dir.ok(&["log", "append", &"x".repeat(3000)]);
    }
    test_dir.ok(&["log", "print"]);
    dev.wait_for("Logs [again count ... 3 more ... print]");
}

#[test]
fn a_kept_directory_can_be_started_again() {
    let test_dir = TestDir::alone();
    let dev = begin(&test_dir, &["dev", "-n", "2", "--dir", "kept"]);
    let before = rows(&test_dir, "kept");
    test_dir.ok(&["log", "append", "beer", "--endpoints", &endpoints(&before)]);
    test_dir.ok(&["dev", "add"]);

    let second = test_dir.run(&["dev", "--dir", "kept"]);
    assert_eq!(second.code, Some(9));
    assert!(second.err.contains("already running in") && second.err.contains("kept (process "));

    // The servers exit even if the parent process is killed.
    dev.kill();
    before.iter().for_each(|row| wait_until_free(Path::new(field(row, "data"))));
    assert_eq!(test_dir.run(&["dev", "ls"]).code, Some(3));
    let mut dev = begin(&test_dir, &["dev", "--dir", "kept"]);
    let after = rows(&test_dir, "kept");
    assert_eq!(after.len(), 3);
    assert!(endpoints(&after).starts_with(&endpoints(&before)));
    test_dir.ok(&["log", "count", "--endpoints", &endpoints(&after)]);
    dev.wait_for(" Count 2");
}

#[test]
fn subcommands_use_the_newest_local_cluster() {
    let test_dir = TestDir::new();
    let _first = begin(&test_dir, &["dev", "-n", "1", "--dir", "first"]);
    let second = begin(&test_dir, &["dev", "-n", "1", "--dir", "second"]);
    let newest = test_dir.ok(&["dev", "ls", "-o", "json"]);
    assert!(newest.out.contains("second") && !newest.out.contains("first"));
    assert!(newest.err.contains("newest of 2"));
    assert_ne!(endpoints(&rows(&test_dir, "first")), endpoints(&rows(&test_dir, "second")));
    second.kill();
    assert!(test_dir.ok(&["dev", "ls"]).out.contains("first"));
}

#[test]
fn keyboard_shortcuts_control_a_foreground_cluster() {
    let test_dir = TestDir::new();
    let (mut ours, name) = terminal();
    let open = || rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty());
    let (theirs, stdin) = (open().expect("the terminal"), open().expect("the terminal"));
    let mode = || tcgetattr(&theirs).expect("settings").local_modes;
    let before = mode();
    let mut dev = test_dir.start(&["dev"], Stdio::from(stdin));
    dev.wait_for("keys: ");
    assert!(!mode().intersects(LocalModes::ICANON | LocalModes::ECHO));
    let mut press = |key: &[u8]| ours.write_all(key).expect("pressed");
    press(b"k");
    dev.wait_for(" exited (signal 9), 2 still running");
    dev.wait_for(" is the leader in term ");
    press(b"r");
    dev.wait_for(" restarted as process");
    press(b"a");
    dev.wait_for(" is a member");
    press(b"?");
    dev.wait_for("keys: ");
    press(b"q");
    assert_eq!(dev.wait_end().code(), Some(0));
    assert_eq!(mode(), before, "the mode of the terminal is restored");

    let mut dev = test_dir.start(&["dev", "-n", "1"], Stdio::from(open().expect("the terminal")));
    dev.wait_for("keys: ");
    dev.interrupt();
    dev.wait_end();
    assert_eq!(mode(), before, "the mode is restored after a signal too");
}
