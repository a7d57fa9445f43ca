//! Tests of data directories: their default location, their permissions, and errors at startup.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftwright_testkit::e2e::{
    Cluster, Process, Server, TestDir, append, free_ports, raft, rejected, run,
};

/// Returns all files under a directory, with their contents.
fn contents(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut all = Vec::new();
    for entry in fs::read_dir(dir).expect("a folder") {
        let path = entry.expect("an entry").path();
        match path.is_dir() {
            true => all.extend(contents(&path)),
            false => all.push((path.clone(), fs::read(&path).expect("a file"))),
        }
    }
    all.sort();
    all
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[test]
fn the_default_directory_is_in_the_home_folder() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let home = test_dir.join("home");
    fs::create_dir(&home).expect("a folder");
    let start = || {
        let mut command = raft(["-p", &port.to_string()]);
        command.env("HOME", &home);
        command
    };
    let process = Process::spawn(start(), "the server", &test_dir.record("server"));
    append(&test_dir, "beer", port);
    process.kill();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let ours = home.join(format!(".goraft/{host}_{port}"));
    assert!(ours.join("member/NODE").exists(), "{:?}", contents(&home));

    // Simulate a change of the machine's host name.
    let theirs = home.join(format!(".goraft/another.name_{port}"));
    fs::rename(&ours, &theirs).expect("renamed");
    let before = contents(&home);
    let stopped = run(&test_dir, start()).shows_nothing().says([text(&ours), text(&theirs)]);
    assert_ne!(stopped.code, Some(0));
    assert_eq!(contents(&home), before, "no file was changed");
}

#[test]
fn without_a_home_folder_the_directory_is_required() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    run(&test_dir, raft(["-p", &port.to_string()])).exits(2).shows_nothing().says(["--data-dir"]);

    let mut command = raft(["-p", &port.to_string()]);
    command.env("RAFT_DATA_DIR", test_dir.join("named"));
    let _process = Process::spawn(command, "the server", &test_dir.record("server"));
    append(&test_dir, "beer", port);
    assert!(test_dir.join("named/member/NODE").exists());
}

#[test]
fn only_the_owner_may_read_the_data() {
    let mut cluster = Cluster::start(1);
    // Stop the server first, because a running server creates and renames files.
    cluster.servers[0].kill();
    let dir = cluster.servers[0].dir();
    let mode =
        |path: &Path| fs::metadata(path).expect("readable metadata").permissions().mode() & 0o777;
    assert_eq!(mode(dir), 0o700);
    for (file, _) in contents(dir) {
        assert_eq!(mode(&file), 0o600, "{}", file.display());
    }
}

#[test]
fn data_that_other_users_can_access_is_made_private() {
    let mut cluster = Cluster::start(1);
    cluster.servers[0].terminate();
    let dir = cluster.servers[0].dir().to_owned();
    let names = ["member", "member/KEY", "member/wal"];
    // A restart may replace segments, so list them each time.
    let segments = || fs::read_dir(dir.join("member/wal")).expect("a directory").flatten();
    for segment in segments() {
        fs::set_permissions(segment.path(), fs::Permissions::from_mode(0o777)).expect("allowed");
    }
    for name in names.iter().chain(&["."]) {
        fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o777)).expect("allowed");
    }
    cluster.servers[0].start(&cluster.test_dir).wait_err("every user may replace the data");
    append(&cluster.test_dir, "private", cluster.port(0));
    for name in names {
        let mode = fs::metadata(dir.join(name)).expect("it exists").permissions().mode();
        assert_eq!(mode & 0o777, 0o700, "{name}");
    }
    for segment in segments().filter_map(|segment| segment.metadata().ok()) {
        assert_eq!(segment.permissions().mode() & 0o077, 0);
    }
}

#[test]
fn the_error_names_a_port_in_use() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let _taken = std::net::TcpListener::bind(("127.0.0.1", port)).expect("a free port");
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    rejected(&test_dir, &mut server).exits(8).says([format!(":{port}"), "in use".into()]);
}

#[test]
fn a_directory_serves_one_process_at_a_time() {
    let cluster = Cluster::start(1);
    let holder = cluster.servers[0].process().pid().to_string();
    let [port] = free_ports();
    for port in [port, cluster.port(0)] {
        let dir = cluster.servers[0].dir();
        let mut second = Server::with_dir(&format!(":{port}"), port, dir);
        let ended = rejected(&cluster.test_dir, &mut second);
        ended.exits(9).says([&holder, &cluster.servers[0].address(), &text(dir)]);
    }
    append(&cluster.test_dir, "undisturbed", cluster.port(0));
}

#[test]
fn the_lock_of_a_killed_process_is_released() {
    let mut cluster = Cluster::start(1);
    cluster.servers[0].kill();
    cluster.start_all();
    append(&cluster.test_dir, "on", cluster.port(0));
}

#[test]
fn unknown_files_are_preserved_and_are_an_error_only_in_the_member_directory() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    fs::create_dir_all(server.dir().join("member")).expect("a folder");
    fs::write(server.dir().join("raft.log"), "of the original program").expect("a file");
    fs::write(server.dir().join("member/1"), "old").expect("a file");
    let before = contents(server.dir());
    let dir = text(server.dir());
    rejected(&test_dir, &mut server).exits(10).says([&dir, "--data-dir"]);
    assert_eq!(contents(server.dir()), before);

    fs::rename(server.dir().join("member"), server.dir().join("wal")).expect("renamed");
    let before = contents(server.dir());
    server.start(&test_dir);
    append(&test_dir, "beer", port);
    server.terminate();
    fs::remove_dir_all(server.dir().join("member")).expect("removed");
    assert_eq!(contents(server.dir()), before);
}

#[test]
fn the_error_names_a_directory_that_is_not_writable() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let file = test_dir.join("a-file");
    fs::write(&file, "no folder").expect("a file");
    for dir in [Path::new("/proc/raft"), &file.join("below")] {
        let mut server = Server::with_dir(&format!(":{port}"), port, dir);
        rejected(&test_dir, &mut server).exits(8).says([text(dir)]);
    }
    let mut server = Server::with_dir(&format!(":{port}"), port, &file);
    let ended = rejected(&test_dir, &mut server).says([text(&file)]);
    assert!([Some(8), Some(10)].contains(&ended.code), "{ended:?}");
    assert_eq!(fs::read(&file).expect("still a file"), b"no folder");
}

#[test]
fn a_semicolon_in_the_path_does_not_change_the_error() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let dir = test_dir.join("data; old");
    let mut server = Server::with_dir(&format!(":{port}"), port, &dir);
    server.start(&test_dir);
    append(&test_dir, "beer", port);
    server.terminate();
    let wal = dir.join("member/wal");
    fs::remove_dir_all(&wal).expect("removed");
    fs::write(&wal, "a file").expect("written");
    let error = format!("error: {}: cannot sync: Not a directory", text(&wal));
    rejected(&test_dir, &mut server).exits(8).says([&*error, "hint: check the disk"]);
}

#[test]
fn corruption_in_the_middle_of_the_log_stops_the_server() {
    let mut cluster = Cluster::start(1);
    for count in 0..20 {
        append(
            &cluster.test_dir,
            format!("precious-{count:02}-{}", "x".repeat(8192)),
            cluster.port(0),
        );
    }
    cluster.servers[0].kill();
    let needle = b"precious-10-xxxx";
    let finds = |bytes: &[u8]| bytes.windows(needle.len()).position(|window| window == needle);
    let files = contents(cluster.servers[0].dir());
    let (file, bytes, at) = (files.iter())
        .find_map(|(file, bytes)| finds(bytes).map(|at| (file, bytes, at)))
        .expect("the message is in a file");
    let mut corrupt = bytes.clone();
    corrupt[at + 12] ^= 0x01;
    fs::write(file, &corrupt).expect("written");

    let name = file.file_name().expect("a name").to_string_lossy().into_owned();
    let ended = rejected(&cluster.test_dir, &mut cluster.servers[0]).exits(7).says([&*name]);
    assert!(names_offset_near(&ended.err, at), "byte {at} was changed: {}", ended.err);
    assert!(contents(cluster.servers[0].dir()).contains(&(file.clone(), corrupt)), "touched");
    fs::write(file, bytes).expect("written");
    cluster.start_all();
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 21");
}

/// Returns `true` if the text contains an offset that is at most one group commit before `at`.
fn names_offset_near(text: &str, at: usize) -> bool {
    let numbers = text.split(|byte: char| !byte.is_ascii_alphanumeric());
    let value = |word: &str| match word.strip_prefix("0x") {
        Some(digits) => usize::from_str_radix(digits, 16).ok(),
        None => word.parse().ok(),
    };
    numbers.filter_map(value).any(|offset| (at.saturating_sub(16384)..=at).contains(&offset))
}
