//! Tests of repairs by root, for a server that runs as another user.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use raftwright_testkit::e2e::{Scene, Server, append, free_ports, raft, require_root, run};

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
    let scene = Scene::new();
    let [port] = free_ports();
    let mut server = Server::new(&scene, &format!(":{port}"), port);
    server.start(&scene).wait_err("this server leads");
    append(&scene, "precious", port);
    let succeeds = |line: &str| {
        let mut command = raft(line.split(' '));
        command.current_dir(scene.path());
        run(&scene, command).exits(0);
    };
    succeeds(&format!("snapshot now --endpoints :{port}"));
    succeeds(&format!("snapshot save data-{port} backup"));
    for name in ["empty", "parent"] {
        fs::create_dir(scene.join(name)).expect("a new folder");
        chown(scene.join(name), Some(NOBODY), Some(NOBODY)).expect("allowed");
    }
    // Only root may read the backup, and write next to the first directory.
    for dir in ["empty", "parent/data"] {
        succeeds(&format!("snapshot restore backup --data-dir {dir} --listen :{port}"));
        assert_all_belongs_to_nobody(&scene.join(dir));
        succeeds(&format!("recover {dir} --force-new-cluster --yes"));
        assert_all_belongs_to_nobody(&scene.join(dir));
        assert_all_belongs_to_nobody(&scene.join(format!("{dir}.before-recovery")));
    }
}
