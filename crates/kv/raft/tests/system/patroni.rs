//! Tests with Patroni, which uses etcd's API to manage PostgreSQL failover.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Instant;

use tempfile::TempDir;

use crate::package::done;
use raftwright_testkit::e2e::{
    Cluster, Pidfd, Process, Signal, TIMEOUT, clean, free_ports, may_poll_again, require,
    require_root,
};

const PROGRAMS: &str = "/usr/lib/postgresql/15/bin";

/// A PostgreSQL server with Patroni.
struct Database<'a> {
    dir: &'a Path,
    name: &'static str,
    port: u16,
    patroni: Process,
}

impl<'a> Database<'a> {
    fn start(dir: &'a Path, name: &'static str, etcd: u16) -> Self {
        let [port, rest] = free_ports();
        let base = dir.display();
        let configuration = format!(
            "scope: demo
name: {name}
restapi: {{listen: '127.0.0.1:{rest}', connect_address: '127.0.0.1:{rest}'}}
etcd3: {{hosts: ['127.0.0.1:{etcd}'], username: patroni, password: pw}}
bootstrap:
  dcs: {{ttl: 20, loop_wait: 2, retry_timeout: 3}}
  initdb: [{{encoding: UTF8}}]
  pg_hba: ['host all all 127.0.0.1/32 trust', 'host replication all 127.0.0.1/32 trust']
postgresql:
  listen: '127.0.0.1:{port}'
  connect_address: '127.0.0.1:{port}'
  data_dir: {base}/{name}
  bin_dir: {PROGRAMS}
  pgpass: {base}/{name}.pass
  authentication:
    superuser: {{username: postgres, password: a}}
    replication: {{username: copy, password: a}}
  parameters: {{unix_socket_directories: '{base}', shared_buffers: 16MB, max_connections: 20}}
"
        );
        let file = dir.join(format!("{name}.yml"));
        fs::write(&file, configuration).expect("written");
        let mut command = clean("setpriv");
        command.args(["--reuid", "postgres", "--regid", "postgres", "--init-groups", "patroni"]);
        command.arg(file).env("HOME", dir).current_dir(dir);
        let patroni = Process::spawn(command, name, &dir.join(format!("{name}.log")));
        Self { dir, name, port, patroni }
    }

    /// Runs a statement. Returns `None` if it fails.
    fn query(&self, statement: &str) -> Option<String> {
        let mut command = clean("psql");
        command.args(["-h", "127.0.0.1", "-p", &self.port.to_string(), "-U", "postgres"]);
        let output = command.args(["-Atqc", statement]).output().expect("psql starts");
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        output.status.success().then_some(text)
    }

    /// Repeats a statement until it returns `expected`.
    fn wait_for(&self, statement: &str, expected: &str) {
        let until = Instant::now() + TIMEOUT;
        while self.query(statement).as_deref() != Some(expected) {
            assert!(may_poll_again(until), "{}: {statement} never gives {expected}", self.name);
        }
    }

    /// Kills Patroni and PostgreSQL.
    fn kill(&self) {
        self.patroni.signal(Signal::KILL);
        let file = fs::read_to_string(self.dir.join(self.name).join("postmaster.pid"));
        let pid = file.ok().and_then(|text| text.lines().next()?.parse().ok());
        if let Some(process) = pid.and_then(Pidfd::of) {
            process.signal(Signal::KILL);
        }
    }
}

impl Drop for Database<'_> {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Creates a user for Patroni, and enables authentication.
fn require_logins(port: u16) {
    for args in [
        "user add root:pw",
        "user grant-role root root",
        "role add patroni",
        "role grant-permission patroni readwrite /service/ --prefix=true",
        "user add patroni:pw",
        "user grant-role patroni patroni",
        "auth enable",
    ] {
        let mut command = clean("etcdctl");
        command.args(args.split(' '));
        done(command.args(["--endpoints", &format!("127.0.0.1:{port}")]));
    }
}

/// The PostgreSQL primary's lease must expire in time, even though the Raft leader dies at the same
/// moment.
#[test]
fn a_database_fails_over_when_primary_and_leader_die() {
    require_root();
    require(&["patroni", "psql", "setpriv", "etcdctl"]);
    let mut cluster = Cluster::new(3);
    let ports = cluster.add_http_addresses();
    cluster.start_all();
    let leader = cluster.leader();
    require_logins(ports[leader]);
    // Use a directory that the `postgres` user can access.
    let dir = TempDir::new().expect("a folder");
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("allowed");
    done(clean("chown").arg("postgres").arg(dir.path()));
    let first = Database::start(dir.path(), "first", ports[leader]);
    first.wait_for("select pg_is_in_recovery()", "f");
    let second = Database::start(dir.path(), "second", ports[leader]);
    second.wait_for("select pg_is_in_recovery()", "t");
    first.wait_for("create table if not exists beer (name text); select 1", "1");
    first.wait_for("insert into beer values ('cold') returning name", "cold");
    second.wait_for("select count(*) > 0 from beer", "t");
    first.kill();
    cluster.servers[leader].kill();
    second.wait_for("insert into beer values ('warm') returning name", "warm");
    second.wait_for("select count(distinct name) from beer", "2");
}
