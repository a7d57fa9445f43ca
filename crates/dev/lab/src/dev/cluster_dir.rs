//! Assigns ports and data directories to the servers of a local cluster.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener, UdpSocket};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{env, io, process, thread};

use raftwright::LocalUsers;
use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::output::Printer;
use raftwright_cli::values::{address, join_addresses};
use raftwright_protocol::Address;
use serde_json::{Value, json};

const FIRST_PORT: u16 = 9990;
const STATE_NAME: &str = "dev.json";
const LOCK_NAME: &str = "dev.lock";

/// Maximum time to wait for the servers of a killed `raft dev` to exit.
const LEFT_OVER_MAX: Duration = Duration::from_secs(5);

/// etcd's default client port.
const ETCD_PORT: u16 = 2379;

/// The `RAFT_*` environment variables that local servers inherit. The others, such as addresses and
/// certificates, are meant for a different server.
const INHERITED: [&str; 12] = [
    "CLIENT_MEMORY",
    "HISTORY",
    "HTTP_THREADS",
    "LOCAL_USERS",
    "LOG_LEVEL",
    "QUOTA",
    "SECRET",
    "SECRET_FILE",
    "SNAPSHOT_BYTES",
    "TEXT_LOG_MAX",
    "VERIFY_INTERVAL",
    "WATCH_PROGRESS_INTERVAL",
];

/// Directory of a local cluster. It holds one directory for each server, named by its port.
#[derive(Debug)]
pub(super) struct ClusterDir {
    pub(super) dir: PathBuf,
    /// Addresses of all servers.
    pub(super) addresses: Vec<Address>,
    /// Addresses of the servers that created the cluster.
    initial_members: Vec<Address>,
    election_timeout: Duration,
    /// Address of the console, if there is one.
    pub(super) page: Option<String>,
    /// Ports of etcd's API, in the order of `addresses`.
    pub(super) etcd_ports: Vec<u16>,
    pub(super) is_temporary: bool,
    /// Lock file, held open: only one cluster at a time can use the directory.
    _lock: File,
    /// UDP sockets that reserve the ports against other local clusters, also while a server is
    /// down.
    reserved: Vec<UdpSocket>,
}

impl ClusterDir {
    /// Uses the directory `requested` for a local cluster, or a new temporary one. If `requested` already
    /// holds servers, the cluster continues with them and their ports.
    pub(super) fn open_or_create(
        requested: Option<&Path>,
        nodes: usize,
        election_timeout: Duration,
        output: &Printer,
    ) -> Result<Self, Problem> {
        let dir = match requested {
            Some(requested) => DirBuilder::new()
                .mode(0o700)
                .recursive(true)
                .create(requested)
                .map(|()| requested.to_owned()),
            None => create_temporary_dir(),
        };
        let dir = dir
            .map_err(|error| unusable_dir_problem(requested.unwrap_or(&env::temp_dir()), &error))?;
        let failed = |error: io::Error| unusable_dir_problem(&dir, &error);
        let dir = dir.canonicalize().map_err(failed)?;
        let lock = lock_cluster_dir(&dir)?;
        let kept = ports_in(&dir).map_err(failed)?;
        let mut cluster_dir = Self {
            addresses: kept.iter().copied().map(Address::local).collect(),
            initial_members: Vec::new(),
            election_timeout,
            page: None,
            etcd_ports: Vec::new(),
            is_temporary: requested.is_none(),
            _lock: lock,
            reserved: Vec::new(),
            dir,
        };
        if kept.is_empty() {
            while cluster_dir.addresses.len() < nodes {
                cluster_dir.reserve_next_port()?;
            }
            cluster_dir.initial_members.clone_from(&cluster_dir.addresses);
        } else {
            if kept.len() != nodes {
                let (dir, count) = (cluster_dir.dir.display(), kept.len());
                output.write_note(&format!(
                    "{dir} contains the data of {count} servers; starting those servers"
                ));
            }
            cluster_dir.initial_members = initial_members_in(&cluster_dir.dir)
                .unwrap_or_else(|| cluster_dir.addresses.clone());
            cluster_dir.reserve_existing_ports()?;
        }
        Ok(cluster_dir)
    }

    pub(super) fn server_data_dir(&self, address: &Address) -> PathBuf {
        self.dir.join(address.port().to_string())
    }

    /// Returns the path of the file with the server's output.
    pub(super) fn server_log_path(&self, address: &Address) -> PathBuf {
        log_in(&self.dir, address)
    }

    /// Returns `true` if all users of this machine may use the cluster. If the system cannot
    /// identify the connecting user, this is the only way to admit a browser or etcdctl. It is then
    /// the default for a temporary cluster, but persistent data needs the user's consent.
    pub(super) fn is_open_to_all(&self) -> bool {
        match env::var_os("RAFT_LOCAL_USERS") {
            Some(users) => users == "all",
            None => self.is_temporary && !LocalUsers::are_identified(),
        }
    }

    /// Returns the command line arguments that run a server of the local
    /// cluster.
    pub(super) fn server_arguments(&self, address: &Address) -> Vec<OsString> {
        let mut arguments: Vec<OsString> = vec![
            "server".into(),
            "--cluster".into(),
            join_addresses(&self.initial_members).into(),
            "--listen".into(),
            address.to_string().into(),
            "--election-timeout".into(),
            format!("{}ms", self.election_timeout.as_millis()).into(),
            "--data-dir".into(),
            self.server_data_dir(address).into(),
        ];
        if let Some(port) = self.etcd_port(address) {
            arguments.extend(["--http".into(), port.to_string().into()]);
        }
        if self.is_open_to_all() {
            arguments.extend(["--local-users".into(), "all".into()]);
        }
        arguments
    }

    /// Returns the command that runs a server of the local cluster until its standard input closes.
    pub(super) fn server_command(&self, address: &Address) -> io::Result<Command> {
        let mut command = Command::new(env::current_exe()?);
        command.args(self.server_arguments(address)).arg("--until-stdin-closes");
        for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
            if name.strip_prefix("RAFT_").is_some_and(|name| !INHERITED.contains(&name)) {
                command.env_remove(name);
            }
        }
        // Ctrl-C must reach this process only.
        command.process_group(0).stdin(Stdio::piped());
        Ok(command)
    }

    /// Returns the port at which a server serves etcd's API.
    pub(super) fn etcd_port(&self, address: &Address) -> Option<u16> {
        let place = self.addresses.iter().position(|server| server == address)?;
        self.etcd_ports.get(place).copied()
    }

    /// Reserves a port for etcd's API for each server that has none yet.
    pub(super) fn reserve_etcd_ports(&mut self) {
        // A real etcd uses the port after its client port for its peers.
        let ports = (ETCD_PORT..FIRST_PORT).step_by(2);
        let free = ports.filter_map(|port| Some((port, reserve_port(port)?)));
        for (port, reserved) in free.take(self.addresses.len() - self.etcd_ports.len()) {
            self.reserved.push(reserved);
            self.etcd_ports.push(port);
        }
    }

    /// Reserves the next free port for one more server of the local cluster.
    pub(super) fn reserve_next_port(&mut self) -> Result<Address, Problem> {
        let last = self.addresses.iter().map(Address::port).max();
        let first = last.map_or(FIRST_PORT, |port| port.saturating_add(1));
        let free = (first..=u16::MAX).find_map(|port| Some((port, reserve_port(port)?)));
        let Some((port, reserved)) = free else {
            return Err(Problem::new(Exit::Io, format!("no free port at or above {first}")));
        };
        let address = Address::local(port);
        self.reserved.push(reserved);
        self.addresses.push(address.clone());
        Ok(address)
    }

    /// Records the initial members of the cluster and the socket for other terminals.
    pub(super) fn save_state(&self, socket: Option<&Path>) -> Result<(), Problem> {
        let initial_members: Vec<String> =
            self.initial_members.iter().map(ToString::to_string).collect();
        let state = json!({
            "v": 1,
            "process": process::id(),
            "socket": socket.map(|socket| socket.display().to_string()),
            "founders": initial_members,
        });
        let (next, name) = (self.dir.join("dev.json.tmp"), self.dir.join(STATE_NAME));
        let written = fs::write(&next, format!("{state}\n")).and_then(|()| fs::rename(&next, name));
        written.map_err(|error| unusable_dir_problem(&self.dir, &error))
    }

    /// Removes the local cluster's directory if it is temporary.
    pub(super) fn remove_if_temporary(&self, output: &Printer) {
        if self.is_temporary
            && let Err(error) = fs::remove_dir_all(&self.dir)
        {
            output.write_note(&format!("cannot remove {}: {error}", self.dir.display()));
        }
    }

    /// Waits for the servers of a killed `raft dev` to exit, and reserves the ports of the existing servers.
    fn reserve_existing_ports(&mut self) -> Result<(), Problem> {
        let deadline = Instant::now() + LEFT_OVER_MAX;
        for address in &self.addresses {
            let port = address.port();
            let in_use =
                || is_data_dir_in_use(&self.server_data_dir(address)) || !is_port_free(port);
            while in_use() && Instant::now() < deadline {
                thread::sleep(Duration::from_millis(20));
            }
            if !is_port_free(port) {
                let what = format!(
                    "port {port} of a server in {} is in use by another program",
                    self.dir.display()
                );
                return Err(Problem::new(Exit::Io, what).hint("stop that program first"));
            }
            self.reserved.extend(UdpSocket::bind((Ipv4Addr::LOCALHOST, port)));
        }
        Ok(())
    }
}

/// Returns the path of the control socket of the cluster in this directory.
pub(super) fn socket_in(dir: &Path) -> Option<PathBuf> {
    Some(read_cluster_state(dir)?.get("socket")?.as_str()?.into())
}

/// Returns the path of the file with a server's output in this directory.
pub(super) fn log_in(dir: &Path, address: &Address) -> PathBuf {
    dir.join(format!("{}.log", address.port()))
}

fn initial_members_in(dir: &Path) -> Option<Vec<Address>> {
    let state = read_cluster_state(dir)?;
    let initial_members = state.get("founders")?.as_array()?.iter();
    initial_members.map(|initial_member| address(initial_member.as_str()?).ok()).collect()
}

fn read_cluster_state(dir: &Path) -> Option<Value> {
    // The file is optional: the servers' own directories record the membership.
    serde_json::from_slice(&fs::read(dir.join(STATE_NAME)).ok()?).ok()
}

fn unusable_dir_problem(dir: &Path, error: &io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot use {}: {error}", dir.display()))
        .hint("use another directory: --dir DIR")
}

/// Locks the local cluster's directory for this process, until the file is closed.
fn lock_cluster_dir(dir: &Path) -> Result<File, Problem> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let file =
        options.open(dir.join(LOCK_NAME)).map_err(|error| unusable_dir_problem(dir, &error))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::Error(error)) => Err(unusable_dir_problem(dir, &error)),
        Err(TryLockError::WouldBlock) => {
            let process = read_cluster_state(dir).and_then(|state| state.get("process")?.as_u64());
            let process = process.map_or(String::new(), |pid| format!(" (process {pid})"));
            let what = format!("a local cluster is already running in {}{process}", dir.display());
            let dir = raftwright_server::shell::quote_for_shell(&dir.to_string_lossy());
            Err(Problem::new(Exit::Locked, what)
                .hint(format!("to list its servers: raft dev ls --dir {dir}")))
        }
    }
}

/// Creates a new directory that only this user can read. An existing directory is never used,
/// because another user may have planted it.
fn create_temporary_dir() -> io::Result<PathBuf> {
    let mut number = process::id();
    loop {
        let dir = env::temp_dir().join(format!("raft-dev-{number}"));
        match DirBuilder::new().mode(0o700).create(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                number = number.wrapping_add(1);
            }
            made => return made.map(|()| dir),
        }
    }
}

/// Returns the ports of the servers that have a data directory here.
fn ports_in(dir: &Path) -> io::Result<Vec<u16>> {
    let mut ports = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        ports.extend(name.to_str().and_then(|name| name.parse::<u16>().ok()));
    }
    ports.sort_unstable();
    Ok(ports)
}

/// Returns `true` if a server uses this data directory. Takes its lock for a moment to find out.
fn is_data_dir_in_use(data: &Path) -> bool {
    let lock = File::open(raftwright_cli::host::datadir::member_dir(data).join("LOCK"));
    // A server that is running has created its lock file, under the same user.
    lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Reserves a port if it is free. Two local clusters that start at once find the same TCP ports
/// free, but only one of them can bind the UDP port of the same number, which servers do not use.
fn reserve_port(port: u16) -> Option<UdpSocket> {
    // The port is taken, so the caller tries another one or reports that.
    let reserved = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()?;
    is_port_free(port).then_some(reserved)
}

/// Returns `true` if the port is free on both loopback addresses. A missing address family counts
/// as free.
fn is_port_free(port: u16) -> bool {
    let free = |bound: io::Result<TcpListener>| {
        !bound.is_err_and(|error| {
            matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied)
        })
    };
    free(TcpListener::bind((Ipv4Addr::LOCALHOST, port)))
        && free(TcpListener::bind((Ipv6Addr::LOCALHOST, port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: Printer = Printer { format: raftwright_cli::output::Format::Table };

    /// Returns a port that is free at the moment.
    fn find_free_port() -> u16 {
        (20_000..u16::MAX).find(|port| reserve_port(*port).is_some()).expect("a free port")
    }

    #[test]
    fn a_kept_directory_keeps_its_ports_and_initial_members() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, second) = (find_free_port(), find_free_port() + 1);
        for name in [first.to_string(), second.to_string(), "notes".into()] {
            fs::create_dir(dir.path().join(name)).expect("the directory is created");
        }
        let mut cluster_dir =
            ClusterDir::open_or_create(Some(dir.path()), 2, Duration::from_secs(1), &OUTPUT)
                .expect("the cluster directory opens");
        assert_eq!(cluster_dir.addresses, [Address::local(first), Address::local(second)]);
        assert!(!cluster_dir.is_temporary);
        let list = format!(":{first},:{second}");
        let cluster = |cluster_dir: &ClusterDir| {
            let arguments = cluster_dir.server_arguments(&Address::local(second));
            arguments[2].to_string_lossy().into_owned()
        };
        assert_eq!(cluster(&cluster_dir), list);

        let added = cluster_dir.reserve_next_port().expect("a port");
        fs::create_dir(cluster_dir.server_data_dir(&added)).expect("the directory is created");
        cluster_dir.save_state(Some(Path::new("socket"))).expect("the state is saved");
        assert_eq!(socket_in(dir.path()), Some("socket".into()));
        drop(cluster_dir);
        let cluster_dir =
            ClusterDir::open_or_create(Some(dir.path()), 2, Duration::from_secs(1), &OUTPUT)
                .expect("the cluster directory opens");
        assert_eq!(cluster_dir.addresses.len(), 3);
        assert_eq!(cluster(&cluster_dir), list, "an added server is not an initial member");
    }

    #[test]
    fn clusters_created_concurrently_get_distinct_ports() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let all: Vec<ClusterDir> = (dirs.iter())
            .map(|dir| {
                ClusterDir::open_or_create(Some(dir.path()), 3, Duration::from_secs(1), &OUTPUT)
                    .expect("the cluster directory opens")
            })
            .collect();
        let mut ports: Vec<u16> =
            all.iter().flat_map(|cluster_dir| &cluster_dir.addresses).map(Address::port).collect();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), 9);
    }
}
