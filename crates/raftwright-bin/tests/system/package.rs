//! Tests of the Debian package: it is built, installed into a new system, and used there.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Instant;

use tempfile::TempDir;

use crate::install::follow_the_guide;
use raftwright_testkit::e2e::{
    Machines, Process, Signal, TIMEOUT, TestDir, binary, clean, free_ports, require, require_root,
    run,
};
use raftwright_testkit::in_project;

/// Runs a command that must succeed, and returns its standard output.
pub(crate) fn done(command: &mut Command) -> String {
    let Output { status, stdout, stderr } = command.output().expect("it starts");
    let (out, err) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert!(status.success(), "{command:?}: {status}\n{out}\n{err}");
    out.trim_end().to_owned()
}

/// Builds the package of the tested program in this folder. Returns its path.
fn build(folder: &Path) -> PathBuf {
    done(Command::new(in_project("packaging/build-deb")).arg(binary()).arg(folder)).into()
}

/// Builds the files of a release in a new folder, and checks the archive and the checksums.
fn build_release(folder: &Path) {
    done(Command::new(in_project("packaging/build-release")).arg(binary()).arg(folder));
    let shell = |line| done(Command::new("sh").args(["-c", line]).current_dir(folder));
    assert_eq!(shell("sha256sum --check SHA256SUMS").lines().count(), 2);
    let version = shell("tar -xf raft-*.tar.gz && raft-*/raft --version");
    assert_eq!(version, format!("raft {}", env!("CARGO_PKG_VERSION")));
}

/// A newly installed Debian system, with nothing but its essential packages.
struct System(TempDir);

impl System {
    /// Installs the release of this machine from the mirror that its apt uses.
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

    /// A command that runs in this system as the user, with a clean environment.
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
    // While it is still new.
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

/// Runs the command of the unit as its user, as systemd would.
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
        command.env("RAFT_LISTEN", format!(":{port}"));
        command.envs(values("Environment=").filter_map(|set| set.split_once('=')));
        command
    };
    let server = Process::spawn(unit("raft.service"), "the server", &test_dir.record("server"));
    server.wait_err("this server leads in term ");
    server.wait_err(" can be restored up to entry ");
    let verify = ["raft", "backup", "verify", "/var/lib/raft-backup"];
    run(&test_dir, system.command("raft", &verify)).exits(0);
    server.signal(Signal::TERM);
    assert_eq!(server.wait_end().code(), Some(0), "{}", server.seen().story());
}

/// Runs the commands that collect the files of the container image, then the program with only these
/// files.
#[test]
fn the_image_has_all_libraries() {
    require_root();
    require(&["dpkg-shlibdeps", "mmdebstrap", "systemd-analyze"]);
    let text = fs::read_to_string(in_project("packaging/Containerfile")).expect("the file");
    let collect = text.split("\nRUN ").find(|command| command.starts_with("mkdir "));
    let collect = collect.and_then(|command| command.split("\n\n").next()).expect("the commands");
    let image = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
    let folder = image.path().to_str().expect("text");
    let collect = collect.replace("/image", folder).replace("target/production/raft", binary());
    done(Command::new("sh").args(["-ec", &collect]));
    let mut command = clean("chroot");
    command.args(["--userspec=9990:9990", folder, "/usr/bin/raft"]);
    done(command.args(["man", "/data/manual"]));
    assert!(image.path().join("data/manual/raft.1").exists());
}

/// Each pod is a machine with its host name. The fourth machine is a client.
#[test]
fn the_example_for_kubernetes_serves_etcd_clients() {
    require(&["curl", "etcdctl", "mount", "unshare"]);
    let text = fs::read_to_string(in_project("packaging/kubernetes.yml")).expect("the example");
    let arguments = text.lines().map(str::trim).skip_while(|line| *line != "args:").skip(1);
    let arguments: Vec<&str> = arguments.map_while(|line| line.strip_prefix("- ")).collect();
    let (test_dir, machines) = (TestDir::new(), Machines::new(4));
    let hosts = test_dir.join("hosts");
    let names = ["raft-0.raft", "raft-1.raft", "raft-2.raft raft-client"];
    fs::write(&hosts, Machines::hosts(&names)).expect("written");
    let shell = |pod: usize, line: &str| {
        let mut command = machines.command_with_hosts(pod + 1, &hosts, "sh");
        command.args(["-c", line]).env("RAFT", binary()).env("RAFT_TIMEOUT", "40s");
        command.env("RAFT_SECRET", "the secret of this cluster");
        command.env("RAFT_DATA_DIR", test_dir.join(format!("data-{pod}")));
        command
    };
    let servers = [0, 1, 2].map(|pod| {
        let arguments = arguments.join(" ").replace("$(POD_NAME)", &format!("raft-{pod}"));
        let command = shell(pod, &format!("exec \"$RAFT\" {arguments}"));
        Process::spawn(command, &format!("raft-{pod}"), &test_dir.record("server"))
    });
    servers.iter().for_each(|server| drop(server.wait_err(" leads in term ")));
    let comments = text.lines().filter_map(|line| line.strip_prefix("#   "));
    for line in comments.filter(|line| line.contains("kubectl exec")) {
        let line = line.replace(" -i ", " ").replace("kubectl exec raft-0 -- raft", "\"$RAFT\"");
        run(&test_dir, shell(0, &line)).exits(0);
    }
    // This waits until the server has applied those commands.
    run(&test_dir, shell(2, "\"$RAFT\" get beer")).exits(3);
    let put = "etcdctl --endpoints http://raft-client:2379 --dial-timeout 40s --command-timeout 40s put beer cold";
    run(&test_dir, shell(3, &format!("{put} --user admin:PASSWORD"))).exits(0);
    run(&test_dir, shell(3, put)).exits(1).says(["user name is empty"]);
    for line in text.lines().filter(|line| line.contains("httpGet")) {
        let path = line.split(['{', ' ', ',']).find(|word| word.starts_with('/')).expect("a path");
        for pod in 0..3 {
            let probe = format!("curl --fail raft-{pod}.raft:9991{path}");
            let deadline = Instant::now() + TIMEOUT;
            while run(&test_dir, shell(3, &probe)).code != Some(0) {
                assert!(Instant::now() < deadline, "{probe} does not succeed");
            }
        }
    }
}
