//! Tests of the confirmation prompt that `raft backup recover` shows before it changes anything.

use std::io::Write as _;
use std::process::Stdio;

use rustix::fs::{Mode, OFlags};

use crate::support::{TestDir, terminal, wait_until_free};

#[test]
fn recovery_asks_for_confirmation_on_a_terminal() {
    let test_dir = TestDir::new();
    let mut dev = test_dir.start(&["dev", "-n", "1", "--dir", "kept"], Stdio::null());
    dev.wait_for("Ctrl-C");
    let servers = test_dir.json(&["dev", "ls", "-o", "json"]);
    let text = |name: &str| servers["servers"][0][name].as_str().expect("text").to_owned();
    let (address, data) = (text("address"), text("data"));
    test_dir.ok(&["log", "append", "beer", "--endpoints", &address]);
    dev.interrupt();
    dev.wait_end();
    wait_until_free(data.as_ref());
    let cluster = || test_dir.json(&["log", "stat", &data, "-o", "json"])["cluster"].clone();
    let before = cluster();
    for (answer, code) in [("no\n", 1), ("\n", 1), ("yes\n", 0)] {
        assert_eq!(cluster(), before, "nothing changed before {answer:?}");
        let (mut ours, name) = terminal();
        let open = || rustix::fs::open(&name, OFlags::RDWR | OFlags::NOCTTY, Mode::empty());
        let (stdin, stderr) = (open().expect("the terminal"), open().expect("the terminal"));
        ours.write_all(answer.as_bytes()).expect("typed");
        let mut command = test_dir.command(&["backup", "recover", &data, "--force-new-cluster"]);
        command.stdin(Stdio::from(stdin)).stdout(Stdio::null()).stderr(Stdio::from(stderr));
        assert_eq!(command.status().expect("the program starts").code(), Some(code), "{answer:?}");
    }
    assert_ne!(cluster(), before);
}
