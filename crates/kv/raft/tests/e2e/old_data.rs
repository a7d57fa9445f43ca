//! Tests with the rare states of version 0.5.0, and with data that this version must refuse.
//! `system/released.rs` tests the ordinary data of each release.
//!
//! `former_standby.tar.gz` contains:
//!
//! - `standby` and `standby.snap`: the directory and a snapshot before the cutover.
//! - `uncompacted` and `promoted.snap`: the same after the cutover and a fence.
//! - `restored`: the result of restoring `promoted.snap` with `--keep-revisions`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use raftwright_testkit::e2e::{Ended, Server, TestDir, append, clean, free_ports, raft, run};
use raftwright_testkit::in_project;

const UNKNOWN_FORMAT: [&str; 2] = [" format ", "use the version that wrote"];
const STANDBY: [&str; 2] = ["written by a standby", "raft backup restore --keep-revisions"];

/// Unpacks an archive of version 0.5.0 into the directory `old`.
fn unpack(archive: &str) -> TestDir {
    let test_dir = TestDir::new();
    fs::create_dir(test_dir.join("old")).expect("a folder");
    let mut command = clean("tar");
    command.arg("-xzf").arg(in_project("crates/kv/raft/tests/released/0.5.0").join(archive));
    command.current_dir(test_dir.join("old"));
    run(&test_dir, command).exits(0);
    test_dir
}

/// Starts the member in `old/DIR`, whose address has the port `recorded`, at a free port.
fn start(test_dir: &TestDir, dir: &str, recorded: u16) -> Server {
    let dir = test_dir.join("old").join(dir);
    let mut server = Server::with_dir(&format!(":{recorded}"), recorded, &dir);
    [server.port] = free_ports();
    server.add_arguments(&["--bind", &server.address()]);
    server.start(test_dir).wait_err("this server is the leader");
    server
}

fn ask(test_dir: &TestDir, server: &Server, line: &str) -> Ended {
    run(test_dir, raft(line.split(' ').chain(["--endpoints", &server.address()])))
}

/// Copies an intact file with an unsupported format number to this path.
fn place_old_file(fixture: &str, path: &Path) {
    fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    let fixtures = in_project("crates/kv/raft/tests/old-format");
    fs::copy(fixtures.join(fixture), path).expect("copied");
    // A normal startup would make this file private, so the mode reveals whether the server touched
    // it.
    fs::set_permissions(path, fs::Permissions::from_mode(0o644)).expect("a mode");
}

/// Returns the path, the mode and the contents of everything under a directory.
fn tree(dir: &Path) -> Vec<(PathBuf, u32, Vec<u8>)> {
    let mode = fs::metadata(dir).expect("metadata").permissions().mode();
    if !dir.is_dir() {
        return vec![(dir.into(), mode, fs::read(dir).expect("a file"))];
    }
    let mut all = vec![(dir.into(), mode, Vec::new())];
    for entry in fs::read_dir(dir).expect("a folder") {
        all.extend(tree(&entry.expect("an entry").path()));
    }
    all.sort();
    all
}

/// Runs commands in the directory `old`. Each must reject the data there with these words, and
/// change nothing.
fn assert_rejected(test_dir: &TestDir, words: [&str; 2], lines: &[&str]) {
    let dir = test_dir.join("old");
    let before = tree(&dir);
    for line in lines {
        let mut command = raft(line.split(' '));
        command.current_dir(&dir);
        let ended = run(test_dir, command).exits(11);
        // A dry run prints its findings to standard output.
        let says = |text: &&str| ended.err.contains(text) || ended.out.contains(text);
        assert!(words.iter().all(says), "{ended:?}");
        assert!(tree(&dir) == before, "`{line}` has changed a file");
    }
}

/// A server would create a cluster in a directory that it took for empty, and would repair one that
/// it took for corrupt.
#[test]
fn a_data_directory_in_an_unknown_format_is_rejected_unchanged() {
    for place in ["member", "", "member.moving", "member.swapping", "member.new"] {
        let test_dir = TestDir::new();
        place_old_file("NODE", &test_dir.join("old/data").join(place).join("NODE"));
        assert_rejected(
            &test_dir,
            UNKNOWN_FORMAT,
            &[
                "-c :1 -p 1 --data-dir data",
                "server --listen :1 --data-dir data --backup backup",
                "etcd --data-dir data",
                "etcd --data-dir data --wal-dir wal --force-new-cluster",
                "log verify data",
                "backup recover data --force-new-cluster --yes",
                "backup save data saved",
            ],
        );
    }
}

/// The manifest must keep its original name, because its checksum covers the name.
const OLD_MANIFEST: &str = "42506f2b076133e9/checkpoints/0000000001";

#[test]
fn a_snapshot_or_backup_in_an_unknown_format_is_rejected_unchanged() {
    let test_dir = TestDir::new();
    place_old_file("snapshot", &test_dir.join("old/snapshot"));
    place_old_file("manifest", &test_dir.join("old/backup").join(OLD_MANIFEST));
    assert_rejected(
        &test_dir,
        UNKNOWN_FORMAT,
        &[
            "backup inspect snapshot",
            "backup restore snapshot --data-dir ../new --listen :1",
            "backup restore backup --data-dir ../new --listen :1",
            "backup ls backup",
            "backup verify backup",
        ],
    );
}

#[test]
fn a_new_cluster_does_not_start_beside_a_backup_in_an_unknown_format() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let target = test_dir.join("backup");
    place_old_file("manifest", &target.join(OLD_MANIFEST));
    let old = target.join(OLD_MANIFEST.split('/').next().expect("an id"));
    let before = tree(&old);

    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.add_arguments(&["--backup", target.to_str().expect("text")]);
    let command = server.command();
    server.start_as(command, &test_dir).wait_err("has format 1, but this version reads only");
    assert!(tree(&old) == before, "the backup was changed");
}

#[test]
fn data_that_needs_a_standby_is_rejected_unchanged() {
    let test_dir = unpack("former_standby.tar.gz");
    let reject = |dir: &str| {
        for command in ["server --listen :1", "etcd", "etcd --dry-run", "etcd --force-new-cluster"]
        {
            assert_rejected(&test_dir, STANDBY, &[&format!("{command} --data-dir {dir}")]);
        }
    };
    reject("standby");
    reject("uncompacted");
    // A standby that has not taken a snapshot yet.
    fs::remove_file(test_dir.join("old/standby/member/snap/17-1")).expect("removed");
    reject("standby");

    let restore = "backup restore standby.snap --data-dir ../new --listen :1";
    assert_rejected(&test_dir, STANDBY, &[restore]);
    assert!(!test_dir.join("new/member").exists());
}

#[test]
fn a_promoted_standby_opens_and_keeps_its_fence() {
    const PORT: u16 = 23712;
    let test_dir = unpack("former_standby.tar.gz");
    let mut restore = raft(["backup", "restore", "promoted.snap", "--keep-revisions"]);
    restore.args(["--listen", &format!(":{PORT}"), "--data-dir", "new"]);
    restore.current_dir(test_dir.join("old"));
    run(&test_dir, restore).exits(0);
    for dir in ["restored", "new"] {
        let server = start(&test_dir, dir, PORT);
        let ask = |line| ask(&test_dir, &server, line);
        assert_eq!(ask("get beer").exits(0).out, "cold\n");
        ask("put beer warm").exits(1).says(["fenced"]);
        ask("member fence --lift").exits(0);
        assert_eq!(ask("put beer warm").exits(0).out, "put at revision 3\n");
    }
}

/// Version 0.5.0 has restored both directories in the archive. It has never run in `pending`. The
/// log of `applied` has the entry that bumped the revision to the date, and one put.
#[test]
fn directories_that_version_0_5_0_has_restored_keep_their_bump() {
    let test_dir = unpack("bumped_by_date.tar.gz");
    let next_revision = |dir| {
        let server = start(&test_dir, dir, 19473);
        let out = ask(&test_dir, &server, "put beer new -o json").exits(0).out;
        serde_json::from_str::<Value>(&out).expect("JSON")["revision"].as_u64().expect("a revision")
    };
    assert_eq!(next_revision("applied"), 1_798_934_833_746_002);
    assert!(next_revision("pending") > 1_000_000_000);
}

/// The archive has a directory and its backup. In their logs, a lease is renewed between the backup's
/// checkpoint and its state hash. Then a user whose only permission is `log` appends a message.
#[test]
fn renewals_and_messages_of_version_0_5_0_replay_to_the_same_state() {
    let test_dir = unpack("log_role_and_renewals.tar.gz");
    let mut verify = raft(["backup", "verify", "continuous", "-o", "json"]);
    verify.current_dir(test_dir.join("old"));
    let report: Value = serde_json::from_str(&run(&test_dir, verify).exits(0).out).expect("JSON");
    assert_eq!(report["hash"]["restored"], "f965859d3d117169", "{report}");

    let server = start(&test_dir, "data", 19480);
    assert_eq!(ask(&test_dir, &server, "get leased").exits(0).out, "x\n");
    append(&test_dir, "print", server.port);
    server.wait_shown("Logs [from alice print]");
}

#[test]
fn a_directory_with_a_marker_file_of_version_0_5_0_is_rejected_unchanged() {
    for (marker, remedy) in [
        ("member/FENCED", "remove the file"),
        ("member.etcd/JOIN", "--initial-cluster-state existing"),
    ] {
        let test_dir = TestDir::new();
        let file = test_dir.join("old/data").join(marker);
        fs::create_dir_all(file.parent().expect("a parent")).expect("a folder");
        fs::write(file, "").expect("a file");
        let lines = [
            "server --listen :1 --data-dir data",
            "etcd --data-dir data",
            "etcd --data-dir data --dry-run",
        ];
        assert_rejected(&test_dir, [marker, remedy], &lines);
    }
}
