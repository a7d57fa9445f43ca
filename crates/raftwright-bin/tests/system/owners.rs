//! Tests of repairs by root, for a server that runs as another user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use raftwright_testkit::e2e::{Server, TestDir, append, free_ports, raft, require_root, run};

const NOBODY: u32 = 65534;

#[track_caller]
fn assert_all_belongs_to_nobody(path: &Path) {
    let found = path.symlink_metadata().expect("it exists");
    assert_eq!((found.uid(), found.gid()), (NOBODY, NOBODY), "{}", path.display());
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_all_belongs_to_nobody(&entry.expect("an entry").path());
    }
}

#[test]
fn what_root_restores_and_recovers_belongs_to_the_owner_of_the_directory() {
    require_root();
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.start(&test_dir).wait_err("this server leads");
    append(&test_dir, "precious", port);
    let succeeds = |line: &str| {
        let mut command = raft(line.split(' '));
        command.current_dir(test_dir.path());
        run(&test_dir, command).exits(0);
    };
    succeeds(&format!("snapshot now --endpoints :{port}"));
    succeeds(&format!("snapshot save data-{port} backup"));
    for name in ["empty", "parent"] {
        fs::create_dir(test_dir.join(name)).expect("a new folder");
        chown(test_dir.join(name), Some(NOBODY), Some(NOBODY)).expect("allowed");
    }
    // Only root may read the backup, and write next to the first directory.
    for dir in ["empty", "parent/data"] {
        succeeds(&format!("snapshot restore backup --data-dir {dir} --listen :{port}"));
        assert_all_belongs_to_nobody(&test_dir.join(dir));
        succeeds(&format!("recover {dir} --force-new-cluster --yes"));
        assert_all_belongs_to_nobody(&test_dir.join(dir));
        assert_all_belongs_to_nobody(&test_dir.join(format!("{dir}.before-recovery")));
    }
}
