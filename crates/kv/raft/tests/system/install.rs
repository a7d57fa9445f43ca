//! Tests `docs/operate/install.md`, and the sections of other pages that use the Debian package.
//!
//! The documented commands run on freshly installed machines that are connected by a network. The
//! test emulates `apt`, `systemctl` and `scp`, fills in join tokens as a reader would, and
//! causes the data losses that the guide recovers from.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use serde_json::Value;

use crate::package::done;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Ended, Machines, Process, Signal, TIMEOUT, TestDir, may_poll_again, run,
};
use raftwright_testkit::in_project;

/// Host names of the machines in the guide.
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const FIRST_SERVERS: [usize; 3] = [0, 1, 2];

/// The client's machine. It uses the host's programs, because a fresh system does not have them.
const CLIENT: usize = 3;

/// The directory that every server has mounted at `/mnt/backups`.
const NETWORK_VOLUME: &str = "network-volume";

/// The sections that continue the installation guide, in the order in which they run.
const SECTIONS: [(&str, &str); 5] = [
    ("docs/operate/members.md", "### A new disk"),
    ("docs/operate/backups.md", "### Recover with the Debian package"),
    ("docs/operate/backups.md", "### Restore with the Debian package"),
    ("docs/operate/members.md", "### A new machine"),
    ("docs/etcd/binary.md", "### On Debian"),
];

/// The machines in the guide. Each server has its own root file system.
struct Guide<'a> {
    machines: Machines,
    test_dir: TestDir,
    folder: &'a Path,
    package: &'a Path,
    servers: [Option<Process>; NAMES.len()],
    /// The last join token that a command printed.
    join_token: String,
}

/// Runs the commands in the guide. `system` is the root of a freshly installed system, and
/// `package` is the Debian package under test.
pub(crate) fn follow_the_guide(system: &Path, folder: &Path, package: &Path) {
    let mut guide = Guide {
        machines: Machines::new(NAMES.len()),
        test_dir: TestDir::new(),
        folder,
        package,
        servers: Default::default(),
        join_token: String::new(),
    };
    fs::create_dir(folder.join(NETWORK_VOLUME)).expect("created");
    for place in 0..NAMES.len() {
        let root = guide.root(place);
        done(Command::new("cp").arg("-al").arg(system).arg(&root));
        fs::create_dir_all(root.join("mnt/backups")).expect("created");
        let _removed = fs::remove_file(root.join("etc/hosts"));
        fs::write(root.join("etc/hosts"), Machines::hosts(&NAMES)).expect("written");
    }
    let (mut is_code, mut losses) = (false, 0);
    for line in text_of_the_guide().replace("\\\n", "").lines() {
        is_code ^= line.starts_with("```");
        if !is_code {
            losses += usize::from(guide.cause_loss(line));
        } else if let Some(command) = line.strip_prefix("d$ ") {
            guide.execute_at_client(command);
        } else if let Some((name, command)) = line.split_once("# ") {
            let place = NAMES.iter().position(|known| *known == name);
            assert!(place.is_some() || name.is_empty(), "an unknown machine: {line}");
            for place in place.map_or(FIRST_SERVERS.to_vec(), |place| vec![place]) {
                command.split(" && ").for_each(|command| guide.execute(place, command));
            }
        }
    }
    assert_eq!(losses, 4, "a heading has changed");
}

fn text_of_the_guide() -> String {
    let read = |page: &str| fs::read_to_string(in_project(page)).expect(page);
    let mut text = read("docs/operate/install.md");
    for (page, heading) in SECTIONS {
        let page = read(page);
        let rest = &page[page.find(heading).expect(heading)..];
        text += rest.split("\n##").next().unwrap_or_default();
    }
    text
}

impl Guide<'_> {
    fn root(&self, place: usize) -> PathBuf {
        self.folder.join(NAMES[place])
    }

    /// Returns a command that runs as `user` on the machine `place`.
    fn command(&self, place: usize, user: &str, line: &[&str]) -> Command {
        let mut command = self.machines.command(place + 1, "unshare");
        let enter = "hostname \"$0\" && mount --bind \"$1\" \"$3/mnt/backups\" && shift && \
                     exec chroot \"$@\"";
        command.args(["--uts", "--mount", "sh", "-c", enter, NAMES[place]]);
        command.arg(self.folder.join(NETWORK_VOLUME));
        command.arg(format!("--userspec={user}:{user}")).arg(self.root(place)).args(line);
        command.env("HOME", "/root").env("RAFT_TIMEOUT", "40s");
        command
    }

    fn shell(&self, place: usize, line: &str) -> Ended {
        run(&self.test_dir, self.command(place, "root", &["sh", "-ec", line]))
    }

    /// Causes the data loss that the section with this heading recovers from. Returns `false` if
    /// the line is not such a heading.
    fn cause_loss(&mut self, heading: &str) -> bool {
        let (places, lost): (&[usize], _) = match heading {
            "### A new disk" => (&[0], "var/lib/raft"),
            "### Recover with the Debian package" => (&[1, 2], "var/lib/raft"),
            "### Restore with the Debian package" => (&FIRST_SERVERS, "var/lib/raft/.goraft"),
            "### A new machine" => (&[2], "var/lib/raft"),
            _ => return false,
        };
        if places == FIRST_SERVERS {
            // The cluster was recovered a moment ago, and has started a new backup.
            wait_until("the backup is verified", || {
                let status = self.shell(0, "raft status -o json --endpoints a:9990").out;
                let status: Value = serde_json::from_str(&status).unwrap_or_default();
                status["backup"]["verified"].is_object()
            });
        }
        for place in places {
            self.servers[*place].take().expect("a running server").kill();
            fs::remove_dir_all(self.root(*place).join(lost)).expect("removed");
        }
        if places == [0] {
            // The machine boots with its new disk.
            self.execute(0, "systemctl start raft");
        }
        true
    }

    fn execute_at_client(&self, line: &str) {
        let scp = "scp() { to=${4#root@}; cp \"$1\" \"$2\" \"$3\" \"../${to%:}\"; }";
        let hosts = self.root(CLIENT).join("etc/hosts");
        let mut command = self.machines.command_with_hosts(CLIENT + 1, &hosts, "sh");
        command.args(["-ec", &format!("{scp}; {line}")]).current_dir(self.root(CLIENT));
        command.env("ETCDCTL_DIAL_TIMEOUT", "40s").env("ETCDCTL_COMMAND_TIMEOUT", "40s");
        run(&self.test_dir, command).exits(0);
    }

    fn execute(&mut self, place: usize, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();
        match words[..] {
            ["apt", "install", _] => {
                fs::copy(self.package, self.root(place).join("raft.deb")).expect("copied");
                done(&mut self.command(place, "root", &["dpkg", "--install", "/raft.deb"]));
            }
            ["systemctl", "enable", "--now", "raft"] | ["systemctl", "start", "raft"] => {
                self.servers[place] = Some(self.start_server(place));
            }
            ["systemctl", "restart", "raft"] => {
                self.execute(place, "systemctl stop raft");
                self.execute(place, "systemctl start raft");
            }
            ["systemctl", "stop", "raft"] => {
                let Some(server) = self.servers[place].take() else { return };
                server.signal(Signal::TERM);
                assert_eq!(server.wait_end().code(), Some(0), "{}", server.seen().story());
            }
            ["systemctl", "daemon-reload"] => {}
            _ => {
                let shown = self.shell(place, &command.replace("TOKEN", &self.join_token));
                let shown = shown.exits(0).out;
                if let Some(token) = shown
                    .split(['\'', '\n'])
                    .find(|part| part.ends_with(":9990") && part.contains('@'))
                {
                    token.clone_into(&mut self.join_token);
                }
            }
        }
    }

    /// Starts the server, and waits until it is a voter or needs an action from the operator.
    fn start_server(&self, place: usize) -> Process {
        let unit = self.unit(place, "raft.service");
        let server = Process::spawn(unit, NAMES[place], &self.test_dir.record("server"));
        let is_member = server.wait("its state", |seen| {
            let has = |text: &str| seen.err.iter().any(|line| line.contains(text));
            let waits = [
                "run once: raft member init",
                "a cluster already exists",
                "waiting to be replaced",
            ];
            let is_waiting = waits.into_iter().any(has);
            (has(" is the leader in term ") || is_waiting).then_some(!is_waiting)
        });
        let deadline = Instant::now() + TIMEOUT;
        while is_member && !self.is_voter(place) {
            assert!(may_poll_again(deadline), "it does not vote; {}", server.seen().story());
        }
        server
    }

    fn is_voter(&self, place: usize) -> bool {
        let own = format!("{}:9990", NAMES[place]);
        let listed = self.shell(place, &format!("raft member list --endpoints {own}"));
        let votes = |row: &str| row.contains(" voter ") || row.contains(" leader ");
        listed.out.lines().any(|row| row.contains(&own) && votes(row))
            && !listed.err.contains("in progress")
    }

    /// Returns the command of a systemd unit, with the user and environment that systemd would use.
    fn unit(&self, place: usize, name: &str) -> Command {
        let root = self.root(place);
        let read = |path: &str| fs::read_to_string(root.join(path)).expect("a file");
        let unit = read(&format!("usr/lib/systemd/system/{name}"));
        let values = |key: &'static str| unit.lines().filter_map(move |l| l.strip_prefix(key));
        for folder in values("StateDirectory=").flat_map(|folders| folders.split(' ')) {
            let folder = format!("/var/lib/{folder}");
            let make = ["install", "-d", "-m", "700", "-o", "raft", "-g", "raft", &folder];
            done(&mut self.command(place, "root", &make));
        }
        let line: Vec<_> = values("ExecStart=").flat_map(|line| line.split(' ')).collect();
        let mut command = self.command(place, values("User=").next().expect("a user"), &line);
        let settings = read("etc/default/raft");
        let settings = settings.lines().filter(|line| !line.starts_with('#'));
        let variables = values("Environment=").chain(settings);
        command.envs(variables.filter_map(|set| set.split_once('=')));
        command.env("HOME", "/var/lib/raft");
        command
    }
}
