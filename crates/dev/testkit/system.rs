//! Checks that the machine has what a system test needs. If something is missing, the test fails
//! and says what to install.

use std::env;
use std::path::{Path, PathBuf};

use crate::target_dir;

/// Programs and files, with their Debian packages. `.ci/run` installs the same packages.
const PACKAGES: &[(&str, &str)] = &[
    ("/usr/bin/etcdctl", "etcd-client"),
    ("/usr/lib/python3/dist-packages/etcd3", "python3-etcd3"),
    ("chromedriver", "chromium-driver"),
    ("curl", "curl"),
    ("dpkg-shlibdeps", "dpkg-dev"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("mkfs.ext4", "e2fsprogs"),
    ("mmdebstrap", "mmdebstrap"),
    ("mount", "mount"),
    ("nginx", "nginx-light"),
    ("nsenter", "util-linux"),
    ("openssl", "openssl"),
    ("patroni", "patroni"),
    ("prlimit", "util-linux"),
    ("prometheus", "prometheus"),
    ("promtool", "prometheus"),
    ("psql", "postgresql-15"),
    ("python3", "python3"),
    ("setpriv", "util-linux"),
    ("strace", "strace"),
    ("systemd-analyze", "systemd"),
    ("umount", "mount"),
    ("unshare", "util-linux"),
];

/// Programs that Debian lacks, with their conda-forge packages.
const OF_CONDA: &[(&str, &str)] = &[("weed", "seaweedfs")];

/// Programs that must come from the etcd release pinned in `compat/go/go.mod`. Other versions on
/// the machine are not accepted.
const OF_ETCD: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];

/// Returns the directory where `compat/go/build` puts the etcd binaries.
pub fn etcd_folder() -> PathBuf {
    target_dir().join("compat/bin")
}

/// Returns the `PATH` for the programs that a test starts.
pub fn search_path() -> String {
    let (etcd, tools) = (etcd_folder(), target_dir().join("seaweedfs/bin"));
    format!("{}:{}:{}", etcd.display(), env::var("PATH").unwrap_or_default(), tools.display())
}

/// Fails unless these programs or files are installed.
#[track_caller]
pub fn require(programs: &[&str]) {
    for program in programs {
        if OF_ETCD.contains(program) {
            let is_built = etcd_folder().join(program).exists();
            assert!(
                is_built,
                "{program} is missing; build it with compat/go/build, which needs Go"
            );
            continue;
        }
        let in_debian = PACKAGES.iter().map(|(name, it)| (name, format!("apt-get install {it}")));
        let in_conda = OF_CONDA.iter().map(|(name, it)| (name, format!("micromamba install {it}")));
        let known = in_debian.chain(in_conda).find(|(name, _)| *name == program);
        let (_, install) = known.unwrap_or_else(|| panic!("{program} is not in PACKAGES"));
        // If `program` is an absolute path, `join` ignores the directory.
        let is_in = |folder: &str| Path::new(folder).join(program).exists();
        assert!(
            search_path().split(':').any(is_in),
            "{program} is missing; install it with: {install}"
        );
    }
}

/// Fails unless the test runs as root, which it needs to mount disks, create networks and switch
/// users.
#[track_caller]
pub fn require_root() {
    assert!(
        rustix::process::geteuid().is_root(),
        "this test needs root; run the system tests as root"
    );
}
