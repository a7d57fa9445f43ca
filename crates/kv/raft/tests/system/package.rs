//! Builds the Debian package, installs it on a fresh system, and uses it there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;

use crate::install::follow_the_guide;
use raftwright_testkit::e2e::{
    Process, Signal, TestDir, binary, clean, free_ports, require, require_root, run,
};
use raftwright_testkit::{in_project, is_full};

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn done(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("it starts");
    let (out, err) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{command:?}: {status}\n{out}\n{err}");
    out.trim_end().to_owned()
}

/// Returns a command for a script in `packaging/`. Compressing a test binary with xz takes minutes, so
/// only a full run does that.
fn packager(script: &str) -> Command {
    let mut command = Command::new(in_project("packaging").join(script));
    command.envs((!is_full()).then_some(("DPKG_DEB_COMPRESSOR_TYPE", "zstd")));
    command
}

/// Builds the package of the binary under test in `folder`. Returns the package's path.
fn build(folder: &Path) -> PathBuf {
    done(packager("build-deb").arg(binary()).arg(folder)).into()
}

/// Builds the release files in a new directory, and checks the archive and the checksums.
fn build_release(folder: &Path) {
    done(packager("build-release").arg(folder).arg(binary()));
    let shell = |line| done(Command::new("sh").args(["-c", line]).current_dir(folder));
    assert_eq!(shell("sha256sum --check SHA256SUMS").lines().count(), 2);
    let version = shell("tar -xf raft-*.tar.gz && raft-*/raft --version");
    assert_eq!(version, format!("raft {}", env!("CARGO_PKG_VERSION")));
}

/// A newly installed Debian system, with nothing but its essential packages.
struct System(TempDir);

impl System {
    /// Installs the same Debian release as the host, from the mirror that the host's apt uses.
    fn install() -> Self {
        let release = fs::read_to_string("/etc/os-release").expect("a Debian system");
        let name = release.lines().find_map(|line| line.strip_prefix("VERSION_CODENAME="));
        let name = name.expect("the name of the release");
        let format = ["indextargets", "--format", "$(REPO_URI)", "Created-By: Packages"];
        let suite = format!("Codename: {name}");
        let known = done(Command::new("apt-get").args(format).args(["Origin: Debian", &suite]));
        let mirror = known.lines().next().expect("apt knows a mirror after `apt-get update`");
        let root = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let mut install = Command::new("mmdebstrap");
        install.args(["--quiet", "--variant=essential", "--dpkgopt=force-unsafe-io"]);
        done(install.args(["--include=passwd", name]).arg(root.path()).arg(mirror));
        Self(root)
    }

    fn join(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    /// Returns a command that runs in this system as `user`, with a clean environment.
    fn command(&self, user: &str, line: &[&str]) -> Command {
        let mut command = clean("chroot");
        command.arg(format!("--userspec={user}:{user}")).arg(self.0.path()).args(line);
        command
    }
}

#[test]
fn the_package_works_in_a_new_system() {
    let programs = ["dpkg-shlibdeps", "mmdebstrap", "systemd-analyze", "openssl", "etcdctl"];
    require_root();
    require(&programs);
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let package = build(folder.path());
    let release = folder.path().join("release");
    build_release(&release);
    let again = release.join(package.file_name().expect("a name"));
    let bytes = |path| fs::read(path).expect("a package");
    assert!(bytes(&package) == bytes(&again), "two packages of one program differ");

    let system = System::install();
    // Follow the guide first, because it needs a system on which the package is not installed yet.
    follow_the_guide(system.0.path(), folder.path(), &package);
    fs::copy(&package, system.join("raft.deb")).expect("copied");
    done(&mut system.command("root", &["dpkg", "--install", "/raft.deb"]));
    let version = done(&mut system.command("raft", &["raft", "--version"]));
    assert_eq!(version, format!("raft {}", env!("CARGO_PKG_VERSION")));
    for file in ["man/man1/raft-server.1.gz", "bash-completion/completions/raft"] {
        assert!(system.join("usr/share").join(file).exists(), "{file}");
    }
    let mut verify = Command::new("systemd-analyze");
    verify.args(["verify", "--man=no", "--recursive-errors=no", "--root"]).arg(system.0.path());
    done(verify.arg("/usr/lib/systemd/system/raft.service"));
    serve_and_back_up(&system);
    done(&mut system.command("root", &["dpkg", "--purge", "raft"]));
    assert!(!system.join("usr/bin/raft").exists() && system.join("var/lib/raft/data").exists());
}

/// Runs the systemd unit's command as the unit's user, as systemd would.
fn serve_and_back_up(system: &System) {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let unit = |name: &str| -> Command {
        let text = fs::read_to_string(system.join("usr/lib/systemd/system").join(name));
        let text = text.expect("a unit");
        let values = |key: &'static str| text.lines().filter_map(move |l| l.strip_prefix(key));
        for folders in values("StateDirectory=") {
            for folder in folders.split(' ') {
                let folder = format!("/var/lib/{folder}");
                let make = ["install", "-d", "-m", "700", "-o", "raft", "-g", "raft", &folder];
                done(&mut system.command("root", &make));
            }
        }
        let line: Vec<_> = values("ExecStart=").flat_map(|line| line.split(' ')).collect();
        let user = values("User=").next().expect("a user");
        let mut command = system.command(user, &line);
        command.env("RAFT_LISTEN", format!(":{port}")).env("RAFT_BACKUP", "/var/lib/raft/backup");
        assert!(!text.contains("RAFT_BACKUP"), "a default target would differ between members");
        command.envs(values("Environment=").filter_map(|set| set.split_once('=')));
        command
    };
    let server = Process::spawn(unit("raft.service"), "the server", &test_dir.record("server"));
    server.wait_err("this server is the leader in term ");
    server.wait_err(" can be restored up to entry ");
    let verify = ["raft", "backup", "verify", "/var/lib/raft/backup", "--allow-empty"];
    run(&test_dir, system.command("raft", &verify)).exits(0);
    server.signal(Signal::TERM);
    assert_eq!(server.wait_end().code(), Some(0), "{}", server.seen().story());
}
