//! Default data directory of a server: `~/.goraft/<hostname>_<port>`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use raftwright_log::is_data_dir;
use raftwright_protocol::Address;

use crate::errors::Problem;
use crate::exit::Exit;

/// Returns the data directory of the server with this port, without creating it.
///
/// After a change of its host name, a machine would silently start a new, empty server next to its
/// old data. This is therefore an error if the directory for another name has data, and the one for
/// this name has none.
pub(crate) fn choose_data_dir(
    said: Option<&Path>,
    home: Option<&Path>,
    hostname: &str,
    port: u16,
) -> Result<PathBuf, Problem> {
    if let Some(said) = said {
        return Ok(said.to_owned());
    }
    let Some(home) = home.filter(|home| home.is_absolute()) else {
        return Err(Problem::usage("no data directory is given, and HOME is not set")
            .hint("use --data-dir DIR or RAFT_DATA_DIR"));
    };
    let all = home.join(".goraft");
    let ours = all.join(format!("{hostname}_{port}"));
    if is_data_dir(&ours) {
        return Ok(ours);
    }
    let Some(theirs) = find_data_dir_of_old_hostname(&all, &ours, port) else { return Ok(ours) };
    let theirs = theirs.display();
    let ours = ours.display();
    let what = format!(
        "{theirs} has the data of port {port} from another host name; {ours} would start empty"
    );
    Err(Problem::new(Exit::Identity, what).hint(format!(
        "to use the existing data: --data-dir '{theirs}'; to start empty: --data-dir '{ours}'"
    )))
}

/// Refuses a data directory of etcd, and says how its data gets to the server at the address `own`.
pub(crate) fn refuse_etcd_data(dir: &Path, own: &Address) -> Result<(), Problem> {
    if !dir.join("member/snap/db").exists() {
        return Ok(());
    }
    let what = format!("{} is a data directory of etcd; nothing was changed", dir.display());
    Err(Problem::new(Exit::Identity, what).hint(format!(
        "stop all members of etcd, move this directory aside, and import its file to this path: raft \
         snapshot restore ASIDE/member/snap/db --data-dir '{}' --listen '{own}'. With several members, copy \
         ONE member's file to all, and give each the same --cluster with all peer addresses, and the same \
         --token; without --cluster, each would be a cluster of its own",
        dir.display()
    )))
}

/// Returns `true` if the data directory, or the place where it will be created, is in memory and is
/// lost in a power cut.
pub fn is_in_memory(dir: &Path) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    const RAMFS_MAGIC: rustix::fs::FsWord = 0x8584_58f6;
    let existing = dir.ancestors().find(|ancestor| ancestor.exists());
    let status = existing.and_then(|dir| rustix::fs::statfs(dir).ok());
    status.is_some_and(|status| matches!(status.f_type, TMPFS_MAGIC | RAMFS_MAGIC))
}

/// Returns a data directory for the same port under another host name, if there is one with data.
fn find_data_dir_of_old_hostname(all: &Path, ours: &Path, port: u16) -> Option<PathBuf> {
    let suffix = format!("_{port}");
    let dirs = fs::read_dir(all).ok()?.flatten().map(|entry| entry.path());
    dirs.filter(|dir| dir != ours)
        .filter(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().ends_with(&suffix)))
        .filter(|dir| fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()))
        .min()
}

/// Takes the access to existing data away from other users. Units and volumes that were written for etcd may grant
/// it before each start. What cannot be changed is reported when the data directory is opened.
pub(crate) fn make_private(dir: &Path) {
    fn restrict(path: &Path, found: &fs::Metadata, depth: u8) {
        let mode = found.permissions().mode();
        if mode & 0o077 != 0 && !found.is_symlink() {
            let _checked_later =
                fs::set_permissions(path, PermissionsExt::from_mode(mode & !0o077));
        }
        let entries = (found.is_dir() && depth > 0).then(|| fs::read_dir(path).ok()).flatten();
        for entry in entries.into_iter().flatten().flatten() {
            entry.metadata().iter().for_each(|found| restrict(&entry.path(), found, depth - 1));
        }
    }
    if let Some(found) = fs::metadata(dir).ok().filter(|_| is_data_dir(dir)) {
        restrict(dir, &found, 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_home_no_guess() {
        for home in [None, Some(Path::new("")), Some(Path::new("relative"))] {
            let problem = choose_data_dir(None, home, "host", 9990).expect_err("refused");
            assert_eq!(problem.exit, Exit::Usage);
            assert!(problem.hint.expect("a hint").contains("--data-dir"));
        }
    }

    #[test]
    fn by_host_and_port_below_home() {
        let home = tempfile::tempdir().expect("a directory");
        let dir = choose_data_dir(None, Some(home.path()), "host", 9990);
        assert_eq!(dir, Ok(home.path().join(".goraft/host_9990")));
        assert!(!home.path().join(".goraft").exists(), "nothing is made");
    }

    #[test]
    fn data_of_another_name_stops_an_empty_start() {
        let home = tempfile::tempdir().expect("a directory");
        let theirs = home.path().join(".goraft/old.name_9990");
        fs::create_dir_all(&theirs).expect("made");
        let choose = |port| choose_data_dir(None, Some(home.path()), "new-name", port);
        assert!(choose(9990).is_ok(), "an empty directory is nobody's");

        fs::write(theirs.join("NODE"), "x").expect("written");
        let problem = choose(9990).expect_err("refused");
        assert_eq!(problem.exit, Exit::Identity);
        assert!(problem.what.contains("old.name_9990"), "{}", problem.what);
        assert!(problem.what.contains("new-name_9990"), "{}", problem.what);
        assert!(choose(9991).is_ok() && choose(990).is_ok(), "other ports are not concerned");

        let ours = home.path().join(".goraft/new-name_9990");
        fs::create_dir_all(&ours).expect("made");
        assert!(choose(9990).is_err(), "still empty");
        fs::write(ours.join("NODE"), "x").expect("written");
        assert_eq!(choose(9990), Ok(ours));
    }
}
