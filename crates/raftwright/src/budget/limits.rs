//! The limits of this process, from which the budget follows.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::system;

/// Descriptors for the log, for snapshots and for dials. The log needs two for each segment.
const KEPT_FOR_SERVER: usize = 64;

/// Returns how many of `files` descriptors are kept free of connections, for the server and for the files of its state.
pub(super) fn reserved_files(files: usize) -> usize {
    (files / 8).max(2 * KEPT_FOR_SERVER)
}

/// Returns the number of files that a state machine can keep open, however many clients connect.
#[must_use]
pub fn state_files_max() -> usize {
    reserved_files(open_files()) - KEPT_FOR_SERVER
}

/// Further file descriptors that are kept free of clients. Without connections to the other
/// members, a member drops out of the cluster, however many clients it serves.
pub const KEPT_FOR_MEMBERS: usize = 64;

/// Returns the default number of bytes for clients.
pub(super) fn client_memory() -> usize {
    (available_memory() / 8).clamp(32 << 20, 1 << 30) as usize
}

/// Returns the number of files that this process may have open.
pub(super) fn open_files() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Raises this process's limit on open files to the highest that is allowed. Each connection and each state file needs
/// one, and macOS begins with 256. Call it before a node starts.
pub fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = maximum.or(system::OPEN_FILES_MAX);
    let current = current.zip(highest).map(|(current, highest)| current.max(highest));
    // If this fails, the old limit stays, and the server reports when it is reached.
    let _raised = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}

/// Returns the memory that this process may use, in bytes: the limit of its control groups, or the
/// machine's memory.
#[must_use]
pub fn available_memory() -> u64 {
    let all = system::machine_memory();
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_memory_limit(&groups, Path::new("/sys/fs/cgroup")).map_or(all, |limit| limit.min(all))
}

/// Returns the lowest memory limit of the control groups in `/proc/self/cgroup` and their parents.
/// In a container, the path may be the one outside of it, while the container's own group is at the
/// root.
fn cgroup_memory_limit(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        let (kinds, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match kinds {
            "" => (root.to_owned(), "memory.max"),
            _ if kinds.split(',').any(|kind| kind == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes")
            }
            _ => return None,
        };
        let limit = |group: &Path| {
            let group = group.strip_prefix("/").unwrap_or(group);
            let text = fs::read_to_string(root.join(group).join(file)).ok()?;
            text.trim().parse::<u64>().ok()
        };
        Path::new(path).ancestors().filter_map(limit).min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_memory_counts() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a group")).expect("made");
            fs::write(path, text).expect("written");
        };
        let limit = |groups| cgroup_memory_limit(groups, root.path());
        assert_eq!(limit("0::/a/b\n"), None);
        write("a/b/memory.max", "max\n");
        assert_eq!(limit("0::/a/b\n"), None);
        write("a/memory.max", "1000\n");
        assert_eq!(limit("0::/a/b\n"), Some(1000));
        write("memory/c/memory.limit_in_bytes", "900\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit("5:cpu:/\n4:hugetlb,memory:/c\n0::/a\n"), Some(900));
        assert_eq!(limit("4:memory:/elsewhere\n"), Some(9_223_372_036_854_771_712));
        assert!(available_memory() > 1 << 20);
    }
}
