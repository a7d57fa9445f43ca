//! Tests that `raft` does not trust a local process just because it listens on a server's port.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;

use raftwright_testkit::e2e::{
    Process, TestDir, binary, clean, free_ports, raft, require_root, run,
};

use crate::security::copy_for_all_users;

const NOBODY: u32 = 65534;

#[test]
fn nothing_is_sent_to_a_listener_of_another_user() {
    require_root();
    let (test_dir, [port, http]) = (TestDir::new(), free_ports());
    let (dir, program) = copy_for_all_users(Path::new(binary()));
    fs::set_permissions(dir.path(), Permissions::from_mode(0o777)).expect("opened");
    let mut server = clean(program);
    server.args(format!("server --listen :{port} --http :{http} --data-dir data").split(' '));
    server
        .uid(NOBODY)
        .gid(NOBODY)
        .current_dir(dir.path())
        .env("RAFT_SECRET", "the secret of nobody");
    let server = Process::spawn(server, "the server", &test_dir.record("server"));
    server.wait_err("this server is the leader");

    let ask = |line: &str, endpoint: &str, variable: Option<(&str, &str)>| {
        let mut command = raft(line.split(' ').chain(["--endpoints", endpoint]));
        command.envs(variable);
        run(&test_dir, command)
    };
    let own = format!(":{port}");
    for endpoint in [&own, &format!("http://127.0.0.1:{http}")] {
        for secret in [None, Some(("RAFT_SECRET", "the secret of root, not shared"))] {
            ask("put password hunter2", endpoint, secret).exits(6).says(["the local user nobody"]);
        }
        ask("log count", endpoint, Some(("RAFT_SERVER_USERS", "nobody"))).exits(0);
    }
    let first =
        ask("put a b -o json", &own, Some(("RAFT_SECRET", "the secret of nobody"))).exits(0);
    assert!(first.out.contains(r#""revision":2"#), "{first:?}");
}
