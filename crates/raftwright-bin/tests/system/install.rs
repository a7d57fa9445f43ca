//! Test of `docs/install.md`: its commands run on three newly installed machines with a network between
//! them. The test does the work of the programs `apt` and `systemctl`, copies the join token, and issues
//! the certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::package::done;
use raftwright_testkit::e2e::{Company, Machines, Process, Scene, Signal, run};
use raftwright_testkit::in_project;

/// Host names of the machines in the guide.
const NAMES: [&str; 3] = ["a", "b", "c"];

/// The machines of the guide, each with a file system of its own.
struct Guide<'a> {
    machines: Machines,
    scene: Scene,
    folder: &'a Path,
    package: &'a Path,
    servers: [Option<Process>; 3],
    /// The last join token that a command printed.
    join_token: String,
}

/// Runs the guide. `system` is a new system, and `package` the package of the program.
pub(crate) fn follow_the_guide(system: &Path, folder: &Path, package: &Path) {
    let mut guide = Guide {
        machines: Machines::new(NAMES.len()),
        scene: Scene::new(),
        folder,
        package,
        servers: [None, None, None],
        join_token: String::new(),
    };
    let company = Company::create(&guide.scene);
    company.issue("a", &format!("DNS:a,IP:{}", Machines::address(1)), 90);
    company.issue("app", "DNS:app.example", 90);
    for (place, name) in NAMES.iter().enumerate() {
        let root = guide.root(place);
        done(Command::new("cp").arg("-al").arg(system).arg(&root));
        let hosts = NAMES.iter().enumerate();
        let hosts = hosts.map(|(at, name)| format!("{} {name}\n", Machines::address(at + 1)));
        fs::remove_file(root.join("etc/hosts")).ok();
        fs::write(root.join("etc/hosts"), hosts.collect::<String>()).expect("written");
        assert!(root.join("root").exists(), "{name} has no home folder");
    }
    for file in ["a.pem", "a.key", "ca.pem"] {
        fs::copy(guide.scene.join(file), guide.root(0).join(file)).expect("copied");
    }
    let text = fs::read_to_string(in_project("docs/install.md")).expect("the guide");
    let commands = commands(&text);
    assert!(commands.len() > 8, "{commands:?}");
    for (machine, command) in commands {
        let places = (0..NAMES.len()).filter(|at| machine.is_none_or(|name| name == NAMES[*at]));
        places.for_each(|place| guide.execute(place, command));
    }
}

/// Returns the commands of the guide: those after `# ` are for each machine, and those after `a# ` for the
/// machine `a`.
fn commands(text: &str) -> Vec<(Option<&str>, &str)> {
    let mut is_code = false;
    let command = |line: &&str| {
        is_code ^= line.starts_with("```");
        is_code
    };
    let lines = text.lines().filter(command).filter_map(|line| line.split_once("# "));
    let known = lines.filter(|(name, _)| name.is_empty() || NAMES.contains(name));
    known.map(|(name, line)| (Some(name).filter(|name| !name.is_empty()), line)).collect()
}

impl Guide<'_> {
    fn root(&self, place: usize) -> PathBuf {
        self.folder.join(NAMES[place])
    }

    /// Returns a command on this machine.
    fn command(&self, place: usize, user: &str, line: &[&str]) -> Command {
        let mut command = self.machines.command(place + 1, "unshare");
        command.args(["--uts", "sh", "-c", "hostname \"$0\" && exec chroot \"$@\"", NAMES[place]]);
        command.arg(format!("--userspec={user}:{user}")).arg(self.root(place)).args(line);
        command.env("HOME", "/root").env("RAFT_TIMEOUT", "40s");
        command
    }

    fn execute(&mut self, place: usize, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        match words[..] {
            ["apt", "install", _] => {
                fs::copy(self.package, self.root(place).join("raft.deb")).expect("copied");
                done(&mut self.command(place, "root", &["dpkg", "--install", "/raft.deb"]));
            }
            ["systemctl", "enable", "--now", "raft"] | ["systemctl", "start", "raft"] => {
                self.servers[place] = Some(self.start_unit(place));
            }
            ["systemctl", "restart", "raft"] => {
                self.execute(place, "systemctl stop raft");
                self.execute(place, "systemctl start raft");
            }
            // The new system does not have this program.
            ["etcdctl", ref args @ ..] => {
                let host = format!("//{}:", Machines::address(1));
                let mut etcdctl = self.machines.command(place + 1, "etcdctl");
                etcdctl.args(args.iter().map(|arg| arg.replace("//a:", &host)));
                etcdctl.arg("--command-timeout=40s").current_dir(self.scene.path());
                run(&self.scene, etcdctl).exits(0);
            }
            ["systemctl", "stop", "raft"] => {
                let server = self.servers[place].take().expect("a running server");
                server.signal(Signal::TERM);
                assert_eq!(server.wait_end().code(), Some(0), "{}", server.seen().story());
            }
            _ => {
                let line = command.replace("TOKEN", &self.join_token);
                let command = self.command(place, "root", &["sh", "-ec", &line]);
                let shown = run(&self.scene, command).exits(0).out;
                if let Some(join_token) = shown.split('\'').find(|part| part.contains('@')) {
                    self.join_token = join_token.to_owned();
                }
            }
        }
    }

    /// Starts the server as systemd does.
    fn start_unit(&self, place: usize) -> Process {
        let root = self.root(place);
        let read = |path: &str| fs::read_to_string(root.join(path)).expect("a file");
        let unit = read("usr/lib/systemd/system/raft.service");
        let values = |key: &'static str| unit.lines().filter_map(move |l| l.strip_prefix(key));
        for folder in values("StateDirectory=").flat_map(|folders| folders.split(' ')) {
            let folder = format!("/var/lib/{folder}");
            let make = ["install", "-d", "-m", "700", "-o", "raft", "-g", "raft", &folder];
            done(&mut self.command(place, "root", &make));
        }
        let line: Vec<_> = values("ExecStart=").flat_map(|line| line.split(' ')).collect();
        let mut command = self.command(place, values("User=").next().expect("a user"), &line);
        let settings = read("etc/default/raft");
        let variables = values("Environment=").chain(settings.lines());
        command.envs(variables.filter_map(|set| set.split_once('=')));
        command.env("HOME", "/var/lib/raft");
        let server = Process::spawn(command, NAMES[place], &self.scene.record("server"));
        let is_first = self.join_token.is_empty();
        server.wait_err(if is_first { "raft init" } else { " in term " });
        server
    }
}
