//! Tests of listen addresses: `--bind`, `--listen`, host names, and the related errors.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;

use raftwright_testkit::e2e::{
    Process, Signal, TestDir, append, free_ports, raft, require, run, shell,
};

/// An address that no machine has (RFC 5737).
const NOBODYS: &str = "198.51.100.7";

/// Returns the command for a server with its own data directory.
fn server(test_dir: &TestDir, list: &str, own: &str, more: &[&str]) -> Command {
    let dir = test_dir.join(format!("data-{}", own.replace(':', "-")));
    let dir = dir.to_str().expect("text");
    raft(["-c", list, "-p", own, "--data-dir", dir].iter().chain(more))
}

/// A server in its own network namespace, in which the machine has the address [`NOBODYS`].
struct Isolated(Process);

impl Isolated {
    fn start(test_dir: &TestDir, command: &Command) -> Self {
        Self(Process::spawn(Self::wrap(command), "the server", &test_dir.record("server")))
    }

    /// Returns a command that runs a `raft` command in a new namespace.
    fn wrap(command: &Command) -> Command {
        require(&["ip", "unshare", "nsenter"]);
        let network = format!(
            "ip link set lo up && ip address add {NOBODYS}/32 dev lo && exec \"$RAFT\" \"$@\""
        );
        let unshare = "exec unshare --map-root-user --net sh -c \"$0\" sh \"$@\"";
        let mut started = shell(unshare);
        started.arg(network).args(command.get_args());
        started.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        started
    }

    /// Returns a `raft` command that runs on the server's machine.
    fn client(&self, line: &str) -> Command {
        shell(&format!("exec nsenter --target {} --user --net \"$RAFT\" {line}", self.0.pid()))
    }

    /// Sends an HTTP request to [`NOBODYS`]. Returns the status code and the response.
    fn ask(&self, test_dir: &TestDir, port: u16, request: &str) -> (u16, String) {
        self.ask_at(test_dir, NOBODYS, port, request)
    }

    fn ask_at(&self, test_dir: &TestDir, host: &str, port: u16, request: &str) -> (u16, String) {
        let talk = format!(
            "exec 3<>/dev/tcp/{host}/{port}; printf '{request} HTTP/1.1\\r\\nhost: a.invalid\\r\\n\
             connection: close\\r\\n\\r\\n' >&3; cat <&3"
        );
        let pid = self.0.pid();
        let mut command = shell("exec nsenter --target \"$0\" --user --net bash -c \"$1\"");
        command.arg(pid.to_string()).arg(talk);
        let answer = run(test_dir, command).exits(0).out;
        let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
        (code.unwrap_or_else(|| panic!("no status code: {answer}")), answer)
    }
}

#[test]
fn other_machines_reach_a_server_only_with_a_secret() {
    let test_dir = TestDir::new();
    let address = format!("{NOBODYS}:9990");
    let mut command = server(&test_dir, &address, "9990", &[]);
    run(&test_dir, Isolated::wrap(&command))
        .exits(2)
        .shows_nothing()
        .says(["raft auth secret", &address]);
    command.env("RAFT_SECRET", "a secret that others know");
    let server = Isolated::start(&test_dir, &command);
    server.0.wait_err("listening at ");
    // A local client needs no secret, even if it connects to the external address.
    run(&test_dir, server.client(&format!("member init --endpoints {address}"))).exits(0);
    run(&test_dir, server.client(&format!("-C clientcommand -m beer -S {address}"))).exits(0);
}

#[test]
fn a_client_reaches_a_local_server_over_ipv6() {
    let test_dir = TestDir::new();
    let server = Isolated::start(&test_dir, &server(&test_dir, ":9990", "9990", &[]));
    server.0.wait_err("listening at ");
    run(&test_dir, server.client("-C clientcommand -m beer -S '[::1]:9990'")).exits(0);
}

#[test]
fn with_the_flags_of_etcd_the_wildcard_includes_ipv6() {
    let test_dir = TestDir::new();
    let flags =
        "etcd --listen-client-urls http://0.0.0.0:2379 --listen-peer-urls http://0.0.0.0:2380";
    let mut command = raft(flags.split(' '));
    command.arg("--data-dir").arg(test_dir.join("data"));
    let server = Isolated::start(&test_dir, &command);
    server.0.wait_err("[::]:2380");
    server.0.wait_err("ready to serve client requests");
    for host in [NOBODYS, "::1"] {
        assert_eq!(server.ask_at(&test_dir, host, 2379, "GET /livez").0, 200, "{host}");
    }
}

#[test]
fn the_health_address_serves_only_health_checks_and_metrics() {
    let test_dir = TestDir::new();
    let [port, health] = free_ports();
    let own = format!(":{port}");
    let address = format!("0.0.0.0:{health}");
    let command = server(&test_dir, &own, &own, &["--health", &address]);
    let server = Isolated::start(&test_dir, &command);
    server.0.wait_err(&format!("health checks and metrics are at http://{address}/"));
    server.0.wait_err(" is the leader in term ");
    for (path, text) in
        [("/livez", "ok"), ("/readyz?verbose", "[+]non_learner ok"), ("/metrics", "raft_term ")]
    {
        let (code, answer) = server.ask(&test_dir, health, &format!("GET {path}"));
        assert!(code == 200 && answer.contains(text), "{path}: {answer}");
    }
    for request in ["GET /", "GET /v1/members", "GET /v1/status", "GET /v1/events", "POST /v1/log"]
    {
        let (code, answer) = server.ask(&test_dir, health, request);
        assert_eq!(code, 404, "{request}: {answer}");
    }
}

/// A private hosts file, which only the servers of this test use.
struct Names {
    hosts: File,
}

impl Names {
    /// Creates an empty hosts file, and a `resolv.conf` without name servers.
    fn new(test_dir: &TestDir) -> Self {
        fs::write(test_dir.join("resolv.conf"), "").expect("written");
        Self { hosts: File::create(test_dir.join("hosts")).expect("made") }
    }

    /// Adds a host name.
    fn add(&mut self, name: &str, ip: &str) {
        writeln!(self.hosts, "{ip} {name}").expect("written");
    }
}

/// Starts a server that can resolve only the names in the private hosts file.
fn start(test_dir: &TestDir, list: &str, own: &str) -> Process {
    let inner = server(test_dir, list, own, &["--insecure"]);
    let at = |name: &str| Path::display(&test_dir.join(name)).to_string();
    let mount = format!(
        "mount --bind '{}' /etc/hosts && mount --bind '{}' /etc/resolv.conf && exec \"$RAFT\" \"$@\"",
        at("hosts"),
        at("resolv.conf")
    );
    let mut command = shell("exec unshare --map-root-user --mount sh -c \"$0\" sh \"$@\"");
    command.arg(mount);
    command.args(inner.get_args());
    Process::spawn(command, own, &test_dir.record("server"))
}

#[test]
fn servers_wait_for_host_names_that_do_not_resolve_yet() {
    let test_dir = TestDir::new();
    require(&["unshare", "mount"]);
    let mut names = Names::new(&test_dir);
    let [first_port, second_port] = free_ports();
    let (first, second) = (format!("a.invalid:{first_port}"), format!("b.invalid:{second_port}"));
    let list = format!("{first},{second}");
    // The server can be stopped while it waits.
    let stopped = start(&test_dir, &list, &second);
    stopped.wait_err("waiting for the host name b.invalid to resolve");
    stopped.signal(Signal::TERM);
    assert_eq!(stopped.wait_end().code(), Some(0), "{}", stopped.seen().story());

    let one = start(&test_dir, &list, &first);
    one.wait_err("waiting for the host name a.invalid to resolve");
    names.add("a.invalid", "127.0.0.1");
    one.wait_err(&format!("listening at {first}"));
    let unreached = format!("cannot reach {second}: its host name does not resolve");
    one.wait_err(&unreached);
    names.add("b.invalid", "127.0.0.1");
    let _other = start(&test_dir, &list, &second);
    append(&test_dir, "beer", first_port);
    for said in ["waiting for the host name a.invalid", &unreached] {
        let count = one.seen().err.iter().filter(|line| line.contains(said)).count();
        assert_eq!(count, 1, "{}", one.seen().story());
    }
}

#[test]
fn a_warning_is_printed_if_the_own_host_name_resolves_to_loopback() {
    let test_dir = TestDir::new();
    require(&["unshare", "mount"]);
    let mut names = Names::new(&test_dir);
    names.add("a.invalid", "127.0.0.1");
    names.add("b.invalid", NOBODYS);
    let [port] = free_ports();
    let own = format!("a.invalid:{port}");
    let process = start(&test_dir, &format!("{own},b.invalid:{port}"), &own);
    process.wait_err(&format!("warning: b.invalid:{port} cannot reach this server"));
}
