//! Default data directory of a server: `~/.goraft/<hostname>_<port>`.

use std::fs;
use std::path::{Path, PathBuf};

use raftwright_log::is_data_dir;
pub use raftwright_log::member_dir;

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

/// Returns `true` if the data directory, or the place where it will be created, is in memory and is
/// lost in a power cut.
pub fn is_in_memory(dir: &Path) -> bool {
    let existing = dir.ancestors().find(|ancestor| ancestor.exists());
    let status = existing.and_then(|dir| rustix::fs::statfs(dir).ok());
    status.is_some_and(|status| super::system::is_ram_disk(&status))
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
