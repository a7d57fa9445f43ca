//! Reads the process's limits on memory and open files, from which the client budget is derived.

use std::fs;
use std::path::Path;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::system;

/// File descriptors reserved for the log, snapshots and outbound connections. The log needs two per
/// segment.
const KEPT_FOR_SERVER: usize = 64;

/// Returns how many descriptors are reserved for the server and the state machine's files, given a
/// limit of `files`. Inbound connections cannot use them.
pub(super) fn reserved_files(files: usize) -> usize {
    (files / 8).max(2 * KEPT_FOR_SERVER)
}

/// Returns the number of files that a state machine can safely keep open, no matter how many
/// clients connect.
#[must_use]
pub fn state_files_max() -> usize {
    reserved_files(open_files()) - KEPT_FOR_SERVER
}

/// Additional file descriptors that clients cannot use, because they are reserved for connections
/// between members. Without them, a flood of clients could isolate a member from its cluster.
pub const KEPT_FOR_MEMBERS: usize = 64;

/// Returns the default memory budget for clients, in bytes.
pub(super) fn client_memory() -> usize {
    (available_memory() / 8).clamp(32 << 20, 1 << 30) as usize
}

/// Returns the process's soft limit on open files.
pub(super) fn open_files() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Raises the process's soft limit on open files as far as the OS allows. Call this before starting
/// a node.
///
/// Every connection and every state machine file needs a descriptor, and the default limit on macOS
/// is only 256.
pub fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let highest = maximum.or(system::OPEN_FILES_MAX);
    let current = current.zip(highest).map(|(current, highest)| current.max(highest));
    // If this fails, the old limit remains, and the server logs a warning when it is reached.
    let _raised = setrlimit(Resource::Nofile, Rlimit { current, maximum });
}

/// Returns the memory available to this process in bytes: its cgroup limit or the machine's total
/// memory, whichever is lower.
#[must_use]
pub fn available_memory() -> u64 {
    let all = system::machine_memory();
    // Not every system has cgroups.
    let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    cgroup_memory_limit(&groups, Path::new("/sys/fs/cgroup")).map_or(all, |limit| limit.min(all))
}

/// Returns the lowest memory limit among the process's cgroups and their ancestors. `groups` is the
/// content of `/proc/self/cgroup`, and `root` is the cgroup mount point.
///
/// Groups that do not exist under `root` are skipped. Inside a container, the listed path may be
/// the host's path, while the container's own group is mounted at `root` itself.
fn cgroup_memory_limit(groups: &str, root: &Path) -> Option<u64> {
    let limits = groups.lines().filter_map(|line| {
        // Each line is `ID:CONTROLLERS:PATH`. The controller list is empty for cgroup v2.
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
            // The file is absent in a group without a memory controller.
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
