//! Programs that tests need, and that a machine may lack.

use std::env;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::RAFT;

/// Programs of the etcd release that `compat/go.mod` pins. Another version on the machine does not count.
const OF_ETCD: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];

/// Returns the folder into which `compat/build` puts the programs of etcd.
pub(crate) fn etcd_folder() -> PathBuf {
    Path::new(RAFT).ancestors().nth(2).expect("the target folder").join("compat/bin")
}

/// Returns the `PATH` for the programs that a test starts.
pub(crate) fn search_path() -> String {
    format!("{}:{}", etcd_folder().display(), env::var("PATH").unwrap_or_default())
}

/// Returns `true` if these programs or files are installed. Otherwise prints that the test is skipped, and fails if
/// `CI` is set.
pub(crate) fn are_installed(programs: &[&str]) -> bool {
    let lacks = |program: &&&str| {
        if OF_ETCD.contains(program) {
            return !etcd_folder().join(program).exists();
        }
        let mut command = Command::new(program);
        command.arg("--version").stdout(Stdio::null()).stderr(Stdio::null());
        !Path::new(program).exists() && command.status().is_err()
    };
    let Some(missing) = programs.iter().find(lacks) else { return true };
    let remedy = if OF_ETCD.contains(missing) { "; compat/build builds it" } else { "" };
    assert!(env::var_os("CI").is_none(), "{missing} is missing{remedy}");
    eprintln!("skipped: {missing} is missing{remedy}");
    false
}
