//! Manages a running local cluster: starts and stops its servers, injects faults, and reports events.

use std::collections::BTreeMap;
use std::mem;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use jiff::ZonedDateTime;
use raftwright_cli::client::ClientConfig;
use raftwright_cli::errors::{Problem, READ};
use raftwright_cli::exit::Exit;
use raftwright_cli::host::machine::spawn_thread;
use raftwright_cli::local_cluster::{LeaderNotice, write_endpoints_file};
use raftwright_cli::output::Printer;
use raftwright_cli::values::address;
use raftwright_protocol::{Address, Changed, Consistency, MembersView};
use serde_json::{Value, json};

use super::children::{ManagedServer, ServerProcess, show_server_line};
use super::cluster_dir::ClusterDir;
use super::control::{ControlRequest, ServerName};
use super::event::{DevEvent, ReplySender, ServerExit};
use super::leader_tracker::LeaderTracker;
use super::shell::{command_line, program_name};
use super::show::{KEYS, show_started_cluster};

/// Maximum time until a new cluster has its first leader.
const READY_MAX: Duration = Duration::from_secs(20);
/// Timeout of each of the two requests that add a server.
pub(super) const ADD_MAX: Duration = Duration::from_secs(30);
/// How long servers may take to exit before they are killed.
const END_MAX: Duration = Duration::from_secs(2);
/// Maximum number of servers; more would not be useful for local experiments.
const SERVERS_MAX: usize = 9;

/// The local cluster of `raft dev`: its server processes, and the state of its display.
pub(super) struct DevCluster {
    cluster_dir: ClusterDir,
    /// Control socket for other terminals.
    socket: Option<PathBuf>,
    output: Printer,
    events: Sender<DevEvent>,
    servers: Vec<ManagedServer>,
    /// Known IDs of members by address, also of those that are down.
    ids: BTreeMap<String, u64>,
    leader_tracker: LeaderTracker,
    /// Output of servers before the cluster is ready, shown only if startup fails. `None`
    /// afterwards.
    early: Option<Vec<(Address, String)>>,
    /// Leader changes before the cluster is ready. They are printed after the table of servers.
    early_changes: Vec<String>,
    /// Whether the servers run in slow motion.
    is_slow: bool,
}

impl DevCluster {
    pub(super) fn new(
        cluster_dir: ClusterDir,
        socket: Option<PathBuf>,
        output: Printer,
        events: Sender<DevEvent>,
    ) -> Self {
        Self {
            cluster_dir,
            socket,
            output,
            events,
            servers: Vec::new(),
            ids: BTreeMap::new(),
            leader_tracker: LeaderTracker::default(),
            early: Some(Vec::new()),
            early_changes: Vec::new(),
            is_slow: false,
        }
    }

    /// Starts all servers of the local cluster. If one fails, those already started stay in
    /// `servers`.
    pub(super) fn start_all_servers(&mut self) -> Result<(), Problem> {
        for address in self.cluster_dir.addresses.clone() {
            self.servers.push(ManagedServer::new(address));
            self.start_server(self.servers.len() - 1)?;
        }
        self.write_endpoints();
        let (all, events) = (self.cluster_dir.addresses.clone(), self.events.clone());
        spawn_thread("ready", move || drop(events.send(DevEvent::Ready(wait_for_leader(&all)))))
    }

    /// Handles events of the local cluster until the user stops it or no server is left.
    pub(super) fn handle_events(
        &mut self,
        events: &Receiver<DevEvent>,
        keys: bool,
    ) -> Result<(), Problem> {
        for event in events {
            match event {
                DevEvent::Ready(view) => {
                    let view = view.inspect_err(|_| self.show_early_output())?;
                    for row in &view.members {
                        self.ids.insert(row.address.clone(), row.id.0);
                    }
                    show_started_cluster(&self.cluster_dir, &self.servers, &view, &self.output)?;
                    self.early = None;
                    for change in &self.early_changes {
                        self.show_with_time(change);
                    }
                    if keys {
                        self.output.write_note(KEYS);
                    }
                }
                DevEvent::Line { address, line } => self.handle_server_line(address, line),
                DevEvent::Leader { address, notice } => self.handle_leader_notice(address, notice),
                DevEvent::ServerExit(ended) => self.handle_server_exit(&ended)?,
                DevEvent::Added { address, result, answer } => {
                    self.report_added_member(&address, result, answer);
                }
                DevEvent::Asked(request, answer) => {
                    if let Some(done) = self.carry_out(request, &answer).transpose() {
                        // The terminal that asked may have disconnected.
                        drop(answer.send(done));
                    }
                }
                DevEvent::Key(b'q') | DevEvent::Stop => break,
                DevEvent::Key(key) => self.handle_key(key),
            }
        }
        Ok(())
    }

    /// Stops all servers of the local cluster, kills those that do not exit in time, and waits for
    /// every one of them, because their data directories are in use until then.
    pub(super) fn stop_all_servers(mut self) {
        let deadline = Instant::now() + END_MAX;
        let mut children: Vec<ServerProcess> =
            self.servers.iter_mut().filter_map(|server| server.child.take()).collect();
        children.iter_mut().for_each(ServerProcess::close_stdin);
        children.retain(|child| !child.wait_for_end_until(deadline));
        children.iter().for_each(ServerProcess::kill);
        self.cluster_dir.remove_if_temporary(&self.output);
    }

    fn start_server(&mut self, at: usize) -> Result<u32, Problem> {
        let server = &mut self.servers[at];
        let mut child = ServerProcess::start(&self.cluster_dir, &server.address, &self.events)?;
        child.send_faults(self.is_slow);
        let pid = child.pid;
        server.child = Some(child);
        server.is_stopping = false;
        Ok(pid)
    }

    /// Writes the servers' addresses to the file where clients look for them if no endpoints are
    /// named.
    fn write_endpoints(&self) {
        let Some(socket) = &self.socket else { return };
        if let Err(error) = write_endpoints_file(socket, &self.cluster_dir.addresses) {
            self.output
                .write_note(&format!("clients need --endpoints to find the servers: {error}"));
        }
    }

    fn handle_server_line(&mut self, from: Address, line: String) {
        // Hide a new server's advice on how to add it, because this process is already adding it.
        let is_new = !self.ids.contains_key(&from.to_string());
        match &mut self.early {
            Some(early) => early.push((from, line)),
            None if is_new && line.contains("waiting to be added") => {}
            None => show_server_line(&from, &line, &self.output),
        }
    }

    fn handle_leader_notice(&mut self, from: Address, notice: LeaderNotice) {
        match (self.leader_tracker.record(&from, &notice), &mut self.early) {
            (None, _) => {}
            (Some(change), None) => self.show_with_time(&change),
            (Some(change), Some(early)) => {
                early.push((from, notice.text));
                self.early_changes.push(change);
            }
        }
    }

    /// Shows the servers' output from before the cluster was ready, because startup has failed.
    fn show_early_output(&mut self) {
        for (from, line) in self.early.take().into_iter().flatten() {
            show_server_line(&from, &line, &self.output);
        }
    }

    /// Shows an event of the local cluster with the time of day.
    fn show_with_time(&self, what: &str) {
        self.output.write_note(&format!("{}  {what}", ZonedDateTime::now().strftime("%H:%M:%S")));
    }

    fn handle_server_exit(&mut self, ended: &ServerExit) -> Result<(), Problem> {
        let is_it =
            |server: &ManagedServer| server.child.as_ref().is_some_and(|c| c.pid == ended.pid);
        let Some(at) = self.servers.iter().position(is_it) else { return Ok(()) };
        self.leader_tracker.record_server_exit(&ended.address);
        let server = &mut self.servers[at];
        server.child = None;
        if let Some(answer) = server.restart_reply.take() {
            drop(answer.send(self.start_again(at)));
            return Ok(());
        }
        let is_stopping = mem::take(&mut server.is_stopping);
        let left = self.servers.iter().filter(|server| server.child.is_some()).count();
        if self.early.is_some() || (left == 0 && !is_stopping) {
            self.show_early_output();
            return Err(ended.problem());
        }
        let arguments = self.cluster_dir.server_arguments(&ended.address);
        let (raft, address) = (program_name(), &ended.address);
        self.show_with_time(&format!(
            "{address} exited ({}), {left} still running; to restart it: {raft} dev restart \
             {address}, or run the server directly:",
            ended.how
        ));
        self.output.write_note(&format!("  {}", command_line(arguments)));
        Ok(())
    }

    fn handle_key(&mut self, key: u8) {
        let done = match key {
            b'k' => self.kill_server(&ServerName::Leader).map(drop),
            b'r' => self.restart_stopped_servers(),
            b'a' => self.add_server(None),
            b'\n' | b'\r' => Ok(()),
            _ => return self.output.write_note(KEYS),
        };
        if let Err(problem) = done {
            self.output.write_problem(&problem);
        }
    }

    /// Performs a request. Returns `None` if the response is sent later.
    fn carry_out(
        &mut self,
        request: ControlRequest,
        answer: &ReplySender,
    ) -> Result<Option<Value>, Problem> {
        let change = match request {
            ControlRequest::Servers => return Ok(Some(self.servers_object())),
            ControlRequest::Logs(name) => {
                let address = &self.servers[self.position_of(&name)?].address;
                let log = self.cluster_dir.server_log_path(address).display().to_string();
                return Ok(Some(json!({ "server": address.to_string(), "log": log })));
            }
            ControlRequest::Add => return self.add_server(Some(answer.clone())).map(|()| None),
            ControlRequest::Kill(name) => return self.kill_server(&name).map(Some),
            ControlRequest::Restart(name) => return self.restart_server(&name, answer),
            ControlRequest::Faults => return Ok(Some(self.faults_object(None))),
            ControlRequest::Pause(name) => {
                let (at, child) = self.running_server(&name)?;
                child.set_paused(true);
                format!("paused {}", self.servers[at].address)
            }
            ControlRequest::Cut(name) => {
                let (at, child) = self.running_server(&name)?;
                child.faults.is_cut_off = true;
                format!("cut {} off from the other servers", self.servers[at].address)
            }
            ControlRequest::Heal => {
                for child in self.servers.iter_mut().filter_map(|server| server.child.as_mut()) {
                    child.set_paused(false);
                    child.faults.is_cut_off = false;
                }
                "no server is paused or cut off any more".into()
            }
            ControlRequest::Slow(is_slow) => {
                self.is_slow = is_slow;
                let slow = "slow motion: timers take ten times as long";
                if is_slow { slow } else { "normal speed" }.into()
            }
        };
        for child in self.servers.iter_mut().filter_map(|server| server.child.as_mut()) {
            child.send_faults(self.is_slow);
        }
        self.show_with_time(&change);
        Ok(Some(self.faults_object(Some(&change))))
    }

    /// Returns the state of each server, the speed, and the change that was just made.
    fn faults_object(&self, change: Option<&str>) -> Value {
        let row = |server: &ManagedServer| {
            let state = match &server.child {
                None => "down",
                Some(child) if child.is_paused => "paused",
                Some(child) if child.faults.is_cut_off => "cut off",
                Some(_) => "running",
            };
            json!({ "address": server.address.to_string(), "state": state })
        };
        let servers: Value = self.servers.iter().map(row).collect();
        json!({ "servers": servers, "is_slow": self.is_slow, "done": change })
    }

    fn servers_object(&self) -> Value {
        let row = |server: &ManagedServer| {
            json!({
                "id": self.ids.get(&server.address.to_string()),
                "address": server.address.to_string(),
                "process": server.child.as_ref().map(|child| child.pid),
                "etcd_port": self.cluster_dir.etcd_port(&server.address),
                "data": self.cluster_dir.server_data_dir(&server.address).display().to_string(),
                "log": self.cluster_dir.server_log_path(&server.address).display().to_string(),
            })
        };
        json!({
            "dir": self.cluster_dir.dir.display().to_string(),
            "leader": self.leader_tracker.leader(),
            "servers": self.servers.iter().map(row).collect::<Vec<_>>(),
        })
    }

    fn kill_server(&mut self, name: &ServerName) -> Result<Value, Problem> {
        let (at, child) = self.running_server(name)?;
        child.kill();
        let (pid, server) = (child.pid, &mut self.servers[at]);
        server.is_stopping = true;
        Ok(json!({ "server": server.address.to_string(), "process": pid }))
    }

    /// Restarts a server of the local cluster. A stopped server starts immediately. A running server
    /// has to exit first, so this returns `None` and the response is sent later.
    fn restart_server(
        &mut self,
        name: &ServerName,
        answer: &ReplySender,
    ) -> Result<Option<Value>, Problem> {
        let at = self.position_of(name)?;
        let server = &mut self.servers[at];
        if let Some(child) = &mut server.child {
            child.close_stdin();
            server.restart_reply = Some(answer.clone());
            return Ok(None);
        }
        self.start_again(at).map(Some)
    }

    fn restart_stopped_servers(&mut self) -> Result<(), Problem> {
        if self.servers.iter().all(|server| server.child.is_some()) {
            self.output.write_note("all servers are running");
        }
        for at in 0..self.servers.len() {
            if self.servers[at].child.is_none() {
                self.start_again(at)?;
            }
        }
        Ok(())
    }

    fn start_again(&mut self, at: usize) -> Result<Value, Problem> {
        let (pid, address) = (self.start_server(at)?, &self.servers[at].address);
        self.show_with_time(&format!("{address} restarted as process {pid}"));
        Ok(json!({ "server": address.to_string(), "process": pid }))
    }

    /// Starts one more server and adds it to the local cluster on a thread, because the others may
    /// first have to elect a leader.
    fn add_server(&mut self, answer: Option<ReplySender>) -> Result<(), Problem> {
        if self.servers.len() >= SERVERS_MAX {
            let what = format!("a local cluster has at most {SERVERS_MAX} servers");
            return Err(Problem::new(Exit::Rejected, what));
        }
        let endpoints = self.cluster_dir.addresses.clone();
        let address = self.cluster_dir.reserve_next_port()?;
        self.cluster_dir.reserve_etcd_ports();
        self.servers.push(ManagedServer::new(address.clone()));
        let pid = self.start_server(self.servers.len() - 1)?;
        self.write_endpoints();
        self.show_with_time(&format!("{address} started as process {pid} and is being added"));
        let events = self.events.clone();
        spawn_thread("add", move || {
            let result = join_cluster(endpoints, &address);
            drop(events.send(DevEvent::Added { address, result, answer }));
        })
    }

    fn report_added_member(
        &mut self,
        address: &Address,
        result: Result<u64, Problem>,
        answer: Option<ReplySender>,
    ) {
        match (&result, &answer) {
            (Ok(id), _) => {
                self.ids.insert(address.to_string(), *id);
                self.show_with_time(&format!("{address} is a member with the ID n{id}"));
            }
            (Err(problem), None) => self.output.write_problem(problem),
            (Err(problem), Some(_)) => self.show_with_time(&format!("{address}: {}", problem.what)),
        }
        if let Some(answer) = answer {
            drop(answer.send(result.map(|id| json!({ "server": address.to_string(), "id": id }))));
        }
    }

    /// Returns the position of a server in `servers`.
    fn position_of(&self, name: &ServerName) -> Result<usize, Problem> {
        let all: Vec<String> = self.servers.iter().map(|it| it.address.to_string()).collect();
        let at = all.iter().zip(&self.servers).position(|(address, server)| match name {
            ServerName::Stopped => server.child.is_none() || server.is_stopping,
            ServerName::Leader => self.leader_tracker.leader() == Some(address),
            ServerName::Id(id) => self.ids.get(address) == Some(id),
            ServerName::Address(named) => named.to_string() == *address,
        });
        at.ok_or_else(|| {
            let what = match name {
                ServerName::Leader => "there is no leader at the moment".to_owned(),
                ServerName::Stopped => "all servers are running".to_owned(),
                ServerName::Id(_) => format!("no server has the ID {name}"),
                ServerName::Address(_) => format!("{name} is not a server of this local cluster"),
            };
            Problem::new(Exit::NotFound, what).hint(format!("the servers are {}", all.join(", ")))
        })
    }

    /// Returns the position and the process of a running server.
    fn running_server(
        &mut self,
        name: &ServerName,
    ) -> Result<(usize, &mut ServerProcess), Problem> {
        let at = self.position_of(name)?;
        let ManagedServer { address, child, .. } = &mut self.servers[at];
        child.as_mut().map(|child| (at, child)).ok_or_else(|| {
            Problem::new(Exit::Rejected, format!("{address} is not running"))
                .hint(format!("to start it: raft dev restart {address}"))
        })
    }
}

/// Waits until all servers in `all` that are members know the leader, and returns the members.
fn wait_for_leader(all: &[Address]) -> Result<MembersView, Problem> {
    let config = |endpoints| ClientConfig::without_credentials(endpoints, Some(READY_MAX));
    let any = config(all.to_vec());
    let first = any.wait(any.client_without_notices()?.members(), READ)?;
    let mut asked = Vec::new();
    for member in first.members.iter().filter_map(|row| address(&row.address).ok()) {
        if all.contains(&member) {
            let one = config(vec![member]);
            let client = one.client_without_notices()?;
            asked.push((one, client.members(), client));
        }
    }
    let mut last = first;
    for (one, pending, _client) in asked {
        last = one.wait(pending, READ)?;
    }
    Ok(last)
}

/// Waits until the new server responds, then adds it to the cluster. Returns its ID.
fn join_cluster(endpoints: Vec<Address>, new: &Address) -> Result<u64, Problem> {
    let itself = ClientConfig::without_credentials(vec![new.clone()], Some(READY_MAX));
    itself.wait(itself.client_without_notices()?.status(), READ)?;
    let config = ClientConfig::without_credentials(endpoints, Some(ADD_MAX));
    let client = config.client_without_notices()?;
    // A leader that was just isolated would reject the new server as unreachable. Such a leader
    // cannot answer a linearizable read, so this waits for a working leader.
    config.wait(client.read(Vec::new(), Consistency::Linearizable), READ)?;
    match config.wait(client.add_member(new), "added")? {
        Changed::Added { id, .. } | Changed::AlreadyMember { id, .. } => Ok(id.0),
        // Any other response means that the server is not a member.
        _ => {
            let what = format!("{new} was not added: it did not catch up with the log");
            Err(Problem::new(Exit::Rejected, what))
        }
    }
}
