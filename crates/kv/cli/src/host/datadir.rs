//! Chooses a server's data directory. The default is `~/.goraft/<hostname>_<port>`.

use std::fs;
use std::path::{Path, PathBuf};

use raftwright_log::is_data_dir;
pub use raftwright_log::member_dir;

use crate::errors::Problem;
use crate::exit::Exit;

/// Returns the `--data-dir` value `given`, or else the default data directory for this port. Does
/// not create the directory.
///
/// The default depends on the host name. If the machine is renamed, the server would silently start
/// with an empty directory next to its old data. To prevent that, this function fails if the
/// default directory has no data but a directory for the same port and another host name does.
pub(crate) fn choose_data_dir(
    given: Option<&Path>,
    home: Option<&Path>,
    hostname: &str,
    port: u16,
) -> Result<PathBuf, Problem> {
    if let Some(given) = given {
        return Ok(given.to_owned());
    }
    let Some(home) = home.filter(|home| home.is_absolute()) else {
        return Err(Problem::usage(
            "cannot choose a default data directory because HOME is not set",
        )
        .hint("use --data-dir DIR or RAFT_DATA_DIR"));
    };
    let parent = home.join(".goraft");
    let ours = parent.join(format!("{hostname}_{port}"));
    if is_data_dir(&ours) {
        return Ok(ours);
    }

    let Some(theirs) = find_data_dir_of_old_hostname(&parent, &ours, port) else { return Ok(ours) };
    let theirs = theirs.display();
    let ours = ours.display();
    let what = format!(
        "the default data directory {ours} has no data, but {theirs} has data for port {port} \
         under a different host name"
    );
    Err(Problem::new(Exit::Identity, what).hint(format!(
        "to use the existing data: --data-dir '{theirs}'; to start empty: --data-dir '{ours}'"
    )))
}

/// Returns `true` if `dir` is on a file system that is kept in memory, such as tmpfs. If `dir` does
/// not exist yet, its closest existing ancestor is checked.
pub fn is_in_memory(dir: &Path) -> bool {
    // The result only selects a warning. Opening the directory reports any error.
    let existing = dir.ancestors().find(|ancestor| ancestor.exists());
    let status = existing.and_then(|dir| rustix::fs::statfs(dir).ok());
    status.is_some_and(|status| super::system::is_ram_disk(&status))
}

/// Returns a non-empty directory in `parent` that has the same port as `ours` but a different host
/// name.
fn find_data_dir_of_old_hostname(parent: &Path, ours: &Path, port: u16) -> Option<PathBuf> {
    let suffix = format!("_{port}");
    // Skip directories that cannot be read, because the server could not use them either.
    let dirs = fs::read_dir(parent).ok()?.flatten().map(|entry| entry.path());
    // A file or an unreadable directory is not a usable data directory.
    dirs.filter(|dir| dir != ours)
        .filter(|dir| dir.file_name().is_some_and(|name| name.to_string_lossy().ends_with(&suffix)))
        .filter(|dir| fs::read_dir(dir).is_ok_and(|mut files| files.next().is_some()))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_no_default_without_an_absolute_home() {
        for home in [None, Some(Path::new("")), Some(Path::new("relative"))] {
            let problem = choose_data_dir(None, home, "host", 9990).expect_err("refused");
            assert_eq!(problem.exit, Exit::Usage);
            assert!(problem.hint.expect("a hint").contains("--data-dir"));
        }
    }

    #[test]
    fn the_default_is_named_after_host_and_port() {
        let home = tempfile::tempdir().expect("a directory");
        let dir = choose_data_dir(None, Some(home.path()), "host", 9990);
        assert_eq!(dir, Ok(home.path().join(".goraft/host_9990")));
        assert!(!home.path().join(".goraft").exists(), "the directory must not be created");
    }

    #[test]
    fn data_under_an_old_host_name_is_an_error() {
        let home = tempfile::tempdir().expect("a directory");
        let theirs = home.path().join(".goraft/old.name_9990");
        fs::create_dir_all(&theirs).expect("made");
        let choose = |port| choose_data_dir(None, Some(home.path()), "new-name", port);
        assert!(choose(9990).is_ok(), "an empty directory is ignored");

        fs::write(theirs.join("NODE"), "x").expect("written");
        let problem = choose(9990).expect_err("refused");
        assert_eq!(problem.exit, Exit::Identity);
        assert!(problem.what.contains("old.name_9990"), "{}", problem.what);
        assert!(problem.what.contains("new-name_9990"), "{}", problem.what);
        assert!(choose(9991).is_ok() && choose(990).is_ok(), "other ports are not affected");

        let ours = home.path().join(".goraft/new-name_9990");
        fs::create_dir_all(&ours).expect("made");
        assert!(choose(9990).is_err(), "still empty");
        fs::write(ours.join("NODE"), "x").expect("written");
        assert_eq!(choose(9990), Ok(ours));
    }
}
