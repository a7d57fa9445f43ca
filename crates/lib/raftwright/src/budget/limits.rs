//! Reads the process's limits on memory and open files, from which the client budget is derived.

use std::fs;
use std::path::{Path, PathBuf};

use raftwright_protocol::report::host::Resource as Usage;
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::system;

/// Additional file descriptors that clients cannot use, because they are reserved for connections
/// between members. Without them, a flood of clients could isolate a member from its cluster.
pub const KEPT_FOR_MEMBERS: usize = 64;

/// Returns the default memory budget for clients, in bytes. The rest is for the cache, the
/// memtables, the log buffer and the binary.
pub(super) fn client_memory() -> usize {
    (available_memory().saturating_sub(128 << 20) / 2).max(32 << 20) as usize
}

/// Returns the process's soft limit on open files.
pub(super) fn open_files() -> usize {
    getrlimit(Resource::Nofile).current.map_or(usize::MAX, |files| files as usize)
}

/// Raises the process's soft limit on open files as far as the OS allows. Call this before starting
/// a node.
///
/// Every connection needs a descriptor, and the default limit on macOS is only 256.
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

/// Returns the memory limit that this process is closest to reaching, or `None` if none is known.
pub(crate) fn memory_usage() -> Option<Usage> {
    // Only Linux has these files. Elsewhere, the status says that the usage is unknown.
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let of_process =
        [(Resource::As, "VmSize:"), (Resource::Data, "VmData:")].map(|(limit, name)| {
            Some(Usage { used: field(&status, name)? * 1024, max: getrlimit(limit).current? })
        });
    let of_groups = cgroup_memory_usage(&groups, Path::new("/sys/fs/cgroup"));
    of_process.into_iter().flatten().chain(of_groups).max_by_key(|usage| usage.percent())
}

/// Returns how many file descriptors this process has open, or `None` if that is unknown.
pub(crate) fn descriptor_usage() -> Option<Usage> {
    let max = getrlimit(Resource::Nofile).current?;
    // Since Linux 6.2, the directory's size is the count, which saves listing it.
    let used = match fs::metadata("/proc/self/fd") {
        Ok(directory) if directory.len() > 0 => directory.len(),
        _ => match fs::read_dir("/dev/fd") {
            Ok(open) => open.count() as u64,
            Err(error) if Errno::from_io_error(&error) == Some(Errno::MFILE) => max,
            Err(_) => return None,
        },
    };
    Some(Usage { used, max })
}

/// Returns the lowest memory limit among the process's cgroups and their ancestors.
fn cgroup_memory_limit(groups: &str, root: &Path) -> Option<u64> {
    limited_cgroups(groups, root).into_iter().map(|(_, limit)| limit).min()
}

/// Returns the usage of each cgroup that limits the process's memory. The page cache does not
/// count, because the kernel lets it fill the limit and frees it on demand.
fn cgroup_memory_usage(groups: &str, root: &Path) -> Vec<Usage> {
    let usage = |(group, max): (PathBuf, u64)| {
        // A group whose usage cannot be read is left out, and does not count as empty.
        let stat = fs::read_to_string(group.join("memory.stat")).ok()?;
        let sum = |own, shared| Some(field(&stat, own)? + field(&stat, shared)?);
        let used = sum("anon", "shmem").or_else(|| sum("total_rss", "total_shmem"))?;
        Some(Usage { used, max: max.min(system::machine_memory()) })
    };
    limited_cgroups(groups, root).into_iter().filter_map(usage).collect()
}

/// Returns the number that follows `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().map(str::split_whitespace);
    lines
        .find_map(|mut words| words.next().filter(|word| *word == name).and(words.next()))?
        .parse()
        .ok()
}

/// Returns the directory and the memory limit of the process's cgroups and their ancestors. `groups`
/// is the content of `/proc/self/cgroup`, and `root` is the cgroup mount point.
///
/// Groups that do not exist under `root` are skipped. Inside a container, the listed path may be
/// the host's path, while the container's own group is mounted at `root` itself.
fn limited_cgroups(groups: &str, root: &Path) -> Vec<(PathBuf, u64)> {
    let mut limited = Vec::new();
    for line in groups.lines() {
        // Each line is `ID:CONTROLLERS:PATH`. The controller list is empty for cgroup v2.
        let (root, file, path) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => (root.to_owned(), "memory.max", path),
            [_, kinds, path] if kinds.split(',').any(|kind| kind == "memory") => {
                (root.join("memory"), "memory.limit_in_bytes", path)
            }
            _ => continue,
        };
        limited.extend(Path::new(path).ancestors().filter_map(|group| {
            let group = root.join(group.strip_prefix("/").unwrap_or(group));
            // The file is absent in a group without a memory controller.
            let limit = fs::read_to_string(group.join(file)).ok()?.trim().parse().ok()?;
            Some((group, limit))
        }));
    }
    limited
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_cgroup_memory_limit_applies() {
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
        write("a/memory.stat", "anon_thp 7\nanon 800\nfile 150\nshmem 50\n");
        assert_eq!(cgroup_memory_usage("0::/a/b\n", root.path()), [Usage { used: 850, max: 1000 }]);
        write("memory/c/memory.limit_in_bytes", "900\n");
        write("memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit("5:cpu:/\n4:hugetlb,memory:/c\n0::/a\n"), Some(900));
        assert_eq!(limit("4:memory:/elsewhere\n"), Some(9_223_372_036_854_771_712));
        assert!(available_memory() > 1 << 20);
    }
}
