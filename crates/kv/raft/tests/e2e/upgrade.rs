//! Tests of a rolling upgrade to the next version, and of data in unknown or retired formats.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftwright::{Address, Bytes, Consistency, Entry, Node, Raw, Snapshot, StateMachine, block_on};
use raftwright_store::{COMMANDS_VERSION, ReadMode, Store};

use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Server, TestDir, append, clean, free_ports, raft, rejected, run,
};
use raftwright_testkit::in_project;

const UNKNOWN_FORMAT: [&str; 2] = [" format ", "use the version that wrote"];
const TOO_OLD: [&str; 2] = ["run version 0.6.0 on it", "etcdctl snapshot save"];

/// A simulated next version, which is the built-in store with a higher commands version.
#[derive(Default)]
struct NextStore(Store);

impl StateMachine for NextStore {
    const NAME: &str = Store::NAME;
    const VERSION: u32 = COMMANDS_VERSION + 1;
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        self.0.apply(entry)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        self.0.snapshot()
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0.restore(from)
    }
}

fn start_next_version(server: &Server) -> Node<NextStore> {
    let address: Address = server.address().parse().expect("an address");
    raftwright::node(server.dir()).listen(address).start_with(NextStore::default).expect("a node")
}

#[test]
fn a_member_can_go_back_until_the_upgrade_is_finished() {
    let mut cluster = Cluster::start(3);
    let (list, port) = (cluster.list.clone(), cluster.port(0));
    let ask = |test_dir: &TestDir, line: &str| {
        run(test_dir, raft(line.split(' ').chain(["--endpoints", &list])))
    };
    ask(&cluster.test_dir, "put beer cold").exits(0);

    cluster.servers[0].terminate();
    let next = start_next_version(&cluster.servers[0]);
    append(&cluster.test_dir, "with two versions", port);
    // The upgrade must not finish. A leader on the old version sees nothing to finish until it has
    // connected to the upgraded member, so the result is not checked.
    ask(&cluster.test_dir, "member finish-upgrade");
    assert_eq!(block_on(next.commands_version()).expect("a version"), COMMANDS_VERSION);
    block_on(next.shutdown()).expect("a clean stop");
    cluster.start_all();
    append(&cluster.test_dir, "after going back", port);

    let mut nodes = Vec::new();
    for server in &mut cluster.servers {
        server.terminate();
        nodes.push(start_next_version(server));
        append(&cluster.test_dir, "during the upgrade", server.port);
    }
    let finish = || ask(&cluster.test_dir, "member finish-upgrade").code == Some(0);
    wait_until("the leader is connected to all members", finish);
    let is_upgraded = || block_on(nodes[0].commands_version()).ok() == Some(COMMANDS_VERSION + 1);
    wait_until("the member has applied the upgrade", is_upgraded);
    let get = |next: &NextStore| next.0.read_view(0).get(b"beer", ReadMode::Blocking);
    let beer = nodes[0].read(Consistency::Linearizable, get).wait().expect("a read");
    assert_eq!(beer.expect("readable").expect("a key").value(), b"cold");

    block_on(nodes[0].shutdown()).expect("a clean stop");
    rejected(&cluster.test_dir, &mut cluster.servers[0]).exits(11).says(["format version"]);
}

/// Another release may record member data that this one does not know.
#[test]
fn a_directory_with_unknown_member_data_opens() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.start(&test_dir);
    append(&test_dir, "before", port);
    server.terminate();

    let builder = raftwright::node(server.dir()).listen(Address::local(port));
    let builder = builder.member_data("unknown", "9");
    let node = builder.start_with(Store::default).expect("a node");
    run(&test_dir, raft(["put", "beer", "cold", "--endpoints", &server.address()])).exits(0);
    block_on(node.shutdown()).expect("a clean stop");

    server.start(&test_dir);
    append(&test_dir, "after", port);
    let get = raft(["get", "beer", "--endpoints", &server.address()]);
    assert_eq!(run(&test_dir, get).exits(0).out, "cold\n");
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
            "backup restore snapshot --data-dir new --listen :1",
            "backup restore backup --data-dir new --listen :1",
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

/// Version 0.5.0 has written the archive:
///
/// - `leases` and `continuous`: a directory and a backup with retired commands in their logs.
/// - `applied`: a restored directory, whose snapshot awaits a revision bump without an amount.
/// - `restored` and `promoted.snap`: a directory and a snapshot that use the store's reserved field.
#[test]
fn data_from_before_the_previous_release_is_rejected_unchanged() {
    let test_dir = TestDir::new();
    fs::create_dir(test_dir.join("old")).expect("a folder");
    let archive = in_project("crates/kv/raft/tests/e2e/too_old.tar.gz");
    let mut unpack = clean("tar");
    unpack.arg("-xzf").arg(archive).current_dir(test_dir.join("old"));
    run(&test_dir, unpack).exits(0);
    for dir in ["leases", "applied", "restored"] {
        for command in ["server --listen :1", "etcd", "etcd --dry-run", "etcd --force-new-cluster"]
        {
            assert_rejected(&test_dir, TOO_OLD, &[&format!("{command} --data-dir {dir}")]);
        }
    }
    for source in ["promoted.snap", "continuous --backup-key backup.key"] {
        let line = format!("backup restore {source} --data-dir ../new --listen :1");
        assert_rejected(&test_dir, TOO_OLD, &[&line]);
        assert!(!test_dir.join("new/member").exists());
    }
}

#[test]
fn a_directory_with_a_retired_marker_file_is_rejected_unchanged() {
    for marker in ["member/FENCED", "member.etcd/JOIN"] {
        let test_dir = TestDir::new();
        let file = test_dir.join("old/data").join(marker);
        fs::create_dir_all(file.parent().expect("a parent")).expect("a folder");
        fs::write(file, "").expect("a file");
        let lines = [
            "server --listen :1 --data-dir data",
            "etcd --data-dir data",
            "etcd --data-dir data --dry-run",
        ];
        assert_rejected(&test_dir, TOO_OLD, &lines);
    }
}
