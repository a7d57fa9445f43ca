//! Tests of data directories that are owned by a different user than the one running the command.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use raftwright_testkit::e2e::{
    Image, Process, Server, TestDir, append, binary, clean, free_ports, raft, require,
    require_root, run,
};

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
fn files_that_root_restores_or_recovers_belong_to_the_directory_owner() {
    require_root();
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let mut server = Server::new(&test_dir, &format!(":{port}"), port);
    server.start(&test_dir).wait_err("this server is the leader");
    append(&test_dir, "precious", port);
    let succeeds = |line: &str| {
        let mut command = raft(line.split(' '));
        command.current_dir(test_dir.path());
        run(&test_dir, command).exits(0);
    };
    succeeds(&format!("backup snapshot --endpoints :{port}"));
    succeeds(&format!("backup save data-{port} backup"));
    server.terminate();
    for name in ["empty", "parent"] {
        fs::create_dir(test_dir.join(name)).expect("a new folder");
        chown(test_dir.join(name), Some(NOBODY), Some(NOBODY)).expect("allowed");
    }
    // Only root can read the backup, or write to the parent of the first directory.
    for dir in ["empty", "parent/data"] {
        succeeds(&format!("backup restore backup --data-dir {dir} --listen :{port}"));
        assert_all_belongs_to_nobody(&test_dir.join(dir));
        succeeds(&format!("backup recover {dir} --force-new-cluster --yes"));
        assert_all_belongs_to_nobody(&test_dir.join(dir));
    }

    // If root starts the server, all files still belong to the directory's owner.
    let mut restored = Server::with_dir(&format!(":{port}"), port, &test_dir.join("empty"));
    restored.start(&test_dir).wait_err("this server is the leader");
    restored.terminate();
    assert_all_belongs_to_nobody(restored.dir());
}

/// Simulates a Kubernetes volume, which is a mount point owned by root. Before each startup, the
/// kubelet gives the pod's group access to all files.
#[test]
fn any_user_in_the_group_of_a_volume_can_start_recover_and_restore() {
    require_root();
    require(&["setpriv"]);
    let test_dir = TestDir::new();
    let image = Image::new(&test_dir, "volume", 256);
    let [port] = free_ports();
    fs::copy(binary(), image.path().join("raft")).expect("copied");
    let as_user = |user: u32, line: &str| {
        let mut command = clean("sh");
        let as_pod = format!("setpriv --reuid {user} --regid 2000 --clear-groups");
        // Use a separate mount namespace to mount the volume at a path that the user can access.
        let mount = "chgrp -R 2000 .; chmod -R g+rwX .; mount --bind . /mnt";
        command.args([
            "-ec",
            &format!("exec unshare -m sh -ec '{mount}; exec {as_pod} /mnt/raft {line}'"),
        ]);
        command.current_dir(image.path());
        command
    };
    let serve = |user: u32, count: u32| {
        let line = format!("server --listen :{port} --data-dir /mnt");
        let server = Process::spawn(as_user(user, &line), "server", &test_dir.record("server"));
        server.wait_err("this server is the leader");
        let ask = |line: &str| {
            let mut command = raft(format!("{line} :{port}").split(' '));
            command.env("RAFT_SERVER_USERS", user.to_string());
            run(&test_dir, command).exits(0);
        };
        ask("-C clientcommand -m count -S");
        let shown = format!("Count {count}").into_bytes();
        server.wait("the count", |seen| {
            seen.out.iter().any(|line| line.ends_with(&shown)).then_some(())
        });
        ask("backup snapshot --endpoints");
    };
    serve(1001, 1);
    serve(1001, 2);
    serve(1002, 3);
    run(&test_dir, as_user(1003, "backup save /mnt /mnt/backup")).exits(0);
    run(&test_dir, as_user(1003, "backup recover /mnt --force-new-cluster --yes")).exits(0);
    serve(1003, 4);
    fs::remove_dir_all(image.path().join("member")).expect("removed");
    let restore = format!("backup restore /mnt/backup --data-dir /mnt --listen :{port}");
    run(&test_dir, as_user(1004, &restore)).exits(0);
    serve(1004, 4);
}
