//! Runs the commands of the golden scripts.

use std::sync::Arc;

use raftwright_core::{
    Change, Config, HardState, Index, Input, Member, NodeId, RequestId, Room, Term, WriteId,
};

use super::cluster::Cluster;
use super::command::Command;
use super::network::Envelope;
use super::node::{Entry, Node};
use super::parse::{Id, invented_payload};
use super::{assertion, format, inject};

type Done = Result<(), String>;

/// Runs a command. Returns true if its output should be a summary.
pub(crate) fn run(cluster: &mut Cluster, command: &Command) -> Result<bool, String> {
    match command.clone() {
        Command::Cluster { .. } => create_cluster(cluster, command)?,
        Command::Deliver { to, word, from, n, nth } => {
            let copy = word.as_deref() == Some("copy");
            for envelope in select_messages(cluster, to, from, n, nth, !copy) {
                cluster.receive(&envelope)?;
            }
        }
        Command::Drop { to, from, n, nth } => {
            for lost in select_messages(cluster, to, from, n, nth, true) {
                let text = format::message(&lost.message);
                cluster.say(true, format!("{} ✗ {}  {text}", lost.from, lost.to));
            }
        }
        Command::Run(millis) => {
            cluster.pass(millis, true)?;
            return Ok(true);
        }
        Command::Tick(millis) => cluster.pass(millis, false)?,
        Command::Timeout(id) => cluster.timeout(id.0)?,
        Command::Persist { id, upto, n } => {
            let mut ids = named(cluster, &id.into_iter().collect::<Vec<_>>());
            ids.retain(|at| id.is_some() || !cluster.hung.contains(at));
            for id in ids {
                cluster.persist(id, upto, n.unwrap_or(usize::MAX))?;
            }
        }
        Command::Stabilize(ids) => cluster.stabilize(&named(cluster, &ids))?,
        Command::Hang(_) | Command::Starve(_) | Command::Resume(..) | Command::Unhang(_) => {
            run_delay_command(cluster, command)?
        }
        Command::ReadLog { .. }
        | Command::Propose { .. }
        | Command::Read { .. }
        | Command::Compact { .. }
        | Command::Install { .. } => run_data_command(cluster, command)?,
        Command::Inject { .. } => inject::inject(cluster, command)?,
        Command::Assert(ids, facts) => {
            for id in ids {
                assertion::check(cluster.node(id.0)?, cluster.now, &facts)?;
            }
        }
        Command::Disk { .. } | Command::Restart(_) | Command::Join(_) | Command::Crash { .. } => {
            run_member_command(cluster, command)?
        }
        Command::Flight
        | Command::Status(_)
        | Command::Log(_)
        | Command::Durable(_)
        | Command::Membership(_) => print_state(cluster, command)?,
        Command::Partition(_) | Command::Cut(..) | Command::Heal | Command::Link(..) => {
            run_network_command(cluster, command)?
        }
        Command::Refused(..)
        | Command::Writable(..)
        | Command::Full(..)
        | Command::Arriving(..)
        | Command::Sent { .. }
        | Command::Snapshot { .. }
        | Command::Applied(..)
        | Command::Persisted(..)
        | Command::Add { .. }
        | Command::Remove { .. }
        | Command::Demote { .. }
        | Command::Readmit { .. }
        | Command::AcceptLoss(_)
        | Command::Replace { .. }
        | Command::Update { .. }
        | Command::Transfer(..) => run_input_command(cluster, command)?,
    }
    Ok(false)
}

/// Runs a command that stalls or resumes a disk or a process.
fn run_delay_command(cluster: &mut Cluster, command: &Command) -> Done {
    match command.clone() {
        Command::Hang(ids) => cluster.hung.extend(ids.iter().map(|id| id.0)),
        Command::Starve(ids) => {
            cluster.hung.extend(ids.iter().map(|id| id.0));
            cluster.starved.extend(ids.iter().map(|id| id.0));
        }
        Command::Resume(id, time) => {
            cluster.now = cluster.now + time;
            cluster.step(id.0, Input::Resumed)?;
        }
        Command::Unhang(ids) => cluster.hung.retain(|id| !ids.contains(&Id(*id))),
        _ => unreachable!("the caller has chosen by the command"),
    }
    Ok(())
}

/// Runs a command that needs data outside the core: payloads, numbers or files.
fn run_data_command(cluster: &mut Cluster, command: &Command) -> Done {
    match command.clone() {
        Command::ReadLog { id, word, n } => {
            let skew = u64::from(word.as_deref() == Some("wrong"));
            cluster.answer_read(id.0, n.unwrap_or(usize::MAX), skew)
        }
        Command::Propose { id, count, size } => {
            cluster.propose(id.0, vec![size.unwrap_or(100); count.unwrap_or(1)])
        }
        Command::Read { id, count } => cluster.read(id.0, count.unwrap_or(1)),
        Command::Compact { id, at, keep } => cluster.compact(id.0, at, keep.unwrap_or(0)),
        Command::Install { from, to, at, term } => cluster.install(from.0, to.0, at, term),
        _ => Ok(()),
    }
}

fn create_cluster(cluster: &mut Cluster, command: &Command) -> Done {
    let Command::Cluster {
        word,
        n,
        learners,
        leader,
        apply,
        seed,
        append_bytes_max,
        inflight_bytes_max,
        inflight_appends_max,
        tail_bytes_max,
        join_timeout,
    } = command.clone()
    else {
        return Ok(());
    };
    let mut config = Config::new(NodeId(1));
    config.append_bytes_max = append_bytes_max.unwrap_or(config.append_bytes_max);
    config.inflight_bytes_max = inflight_bytes_max.unwrap_or(config.inflight_bytes_max);
    config.inflight_appends_max = inflight_appends_max.unwrap_or(config.inflight_appends_max);
    config.tail_bytes_max = tail_bytes_max.unwrap_or(config.tail_bytes_max);
    config.join_timeout = join_timeout.unwrap_or(config.join_timeout);
    cluster.seed = seed.unwrap_or(1);
    cluster.applies_itself = apply.as_deref() != Some("manual");
    cluster.create_members(n, learners.unwrap_or(0), &config);
    if word.as_deref() == Some("stopped") {
        return Ok(());
    }
    start_all(cluster)?;
    if let Some(Id(leader)) = leader {
        if !cluster.node(leader)?.raft.as_ref().is_some_and(|raft| raft.is_leader()) {
            cluster.timeout(leader)?;
        }
        let all = cluster.running();
        cluster.stabilize(&all)?;
        cluster.lines.clear();
        let led = cluster.node(leader)?.raft.as_ref().is_some_and(|raft| raft.is_leader());
        return if led { Ok(()) } else { Err(format!("{leader} was not elected")) };
    }
    Ok(())
}

fn start_all(cluster: &mut Cluster) -> Done {
    let stopped: Vec<NodeId> =
        cluster.nodes.values().filter(|node| node.raft.is_none()).map(Node::id).collect();
    stopped.into_iter().try_for_each(|id| cluster.start(id))
}

/// Returns the given members, or all running members if none are given.
fn named(cluster: &Cluster, ids: &[Id]) -> Vec<NodeId> {
    if ids.is_empty() { cluster.running() } else { ids.iter().map(|id| id.0).collect() }
}

/// Runs a command that changes a disk, or starts or stops a member.
fn run_member_command(cluster: &mut Cluster, command: &Command) -> Done {
    match command.clone() {
        Command::Disk { id, lost, term, vote, log, commit } => {
            let node = cluster.node_mut(id.0)?;
            if node.raft.is_some() {
                return Err(format!("{} runs", id.0));
            }
            let entries = log.unwrap_or_default().0.into_iter().zip(1..);
            let entry = |(meta, index): (raftwright_core::EntryMeta, u64)| {
                let payload = invented_payload(index, meta.term);
                Entry { meta, payload }
            };
            node.disk.log = entries.map(entry).collect();
            let last = node.disk.log.last().map_or(0, |entry| entry.meta.term.0);
            let term = Term(term.unwrap_or(last));
            node.disk.hard_state = HardState { term, voted_for: vote.map(|id| id.0) };
            node.disk.commit_hint = commit.unwrap_or(0);
            node.last_lost_id = lost.map(|at| at.0);
            Ok(())
        }
        Command::Restart(ids) if ids.is_empty() => start_all(cluster),
        Command::Restart(ids) => ids.into_iter().try_for_each(|id| cluster.start(id.0)),
        Command::Join(Id(id)) => {
            let like = cluster.nodes.values().next().ok_or("no cluster")?;
            let config = Config { id, ..like.config.clone() };
            let initial_members = Arc::clone(&like.initial_members);
            cluster.nodes.insert(id, Node::new(config, initial_members));
            cluster.start(id)
        }
        Command::Crash { id: Id(id), word, kept } => {
            cluster.node_mut(id)?.crash(kept.unwrap_or(0));
            if word.as_deref() == Some("silent") {
                return Ok(());
            }
            for peer in cluster.running() {
                cluster.link(id, peer, false)?;
                cluster.link(peer, id, false)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Selects messages in flight, and either removes or copies them.
fn select_messages(
    cluster: &mut Cluster,
    to: Option<Id>,
    from: Option<Id>,
    n: Option<usize>,
    nth: Option<usize>,
    take: bool,
) -> Vec<Envelope> {
    let mut place = 0;
    let mut picked = Vec::new();
    cluster.network.flight.retain(|envelope| {
        let matches = to.is_none_or(|to| to.0 == envelope.to)
            && from.is_none_or(|from| from.0 == envelope.from);
        if !matches {
            return true;
        }
        let wanted = nth.map_or_else(|| n.is_none_or(|n| place < n), |nth| nth == place);
        place += 1;
        if wanted {
            picked.push(envelope.clone());
        }
        !(wanted && take)
    });
    picked
}

/// Runs a command that changes the network.
fn run_network_command(cluster: &mut Cluster, command: &Command) -> Done {
    match command.clone() {
        Command::Partition(groups) => {
            let group = |id: NodeId| groups.iter().position(|group| group.0.contains(&id));
            let all: Vec<NodeId> = cluster.nodes.keys().copied().collect();
            for from in &all {
                for to in all.iter().filter(|to| group(*from) != group(**to)) {
                    cluster.network.cut(*from, *to);
                }
            }
            Ok(())
        }
        Command::Cut(from, to) => {
            cluster.network.cut(from.0, to.0);
            Ok(())
        }
        Command::Heal => {
            cluster.network.cut.clear();
            Ok(())
        }
        Command::Link(dialler, peer, word) => cluster.link(dialler.0, peer.0, word == "up"),
        _ => Ok(()),
    }
}

/// Runs a command that maps to a single input for one member.
fn run_input_command(cluster: &mut Cluster, command: &Command) -> Done {
    let (id, input) = match command.clone() {
        Command::Refused(id, Id(peer)) => (id, Input::ConnectionRefused { peer }),
        Command::Full(id, Id(member)) => (id, Input::Room { member, room: Room::Nothing }),
        Command::Writable(id, Id(peer), word) => {
            (id, Input::Writable { peer, writable: word == "yes" })
        }
        Command::Arriving(id, Id(from)) => (id, Input::Arriving { from }),
        Command::Sent { id, peer: Id(peer), through, bytes } => {
            (id, Input::Sent { peer, through: Index(through), bytes: bytes.unwrap_or(0) })
        }
        Command::Snapshot { id, peer: Id(peer), word, through, term } => {
            let through = Index(through.unwrap_or(0));
            (
                id,
                match word.as_str() {
                    "sent" => Input::SnapshotSent { peer, through },
                    "failed" => Input::SnapshotFailed { peer, term: term.map(Term) },
                    _ => Input::SnapshotProgress { peer },
                },
            )
        }
        Command::Persisted(id, write_id) => (id, Input::Persisted(WriteId(write_id))),
        Command::Applied(id, index) => (id, Input::Applied(Index(index))),
        Command::Add { id, address, request, incarnation } => {
            let change = Change::Add(member(&address, incarnation));
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::Remove { id, peer, request } => {
            let change = Change::Remove(peer.0);
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::Demote { id, peer, request } => {
            let change = Change::Demote(peer.0);
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::Replace { id, peer, address, request, incarnation } => {
            let change = Change::Replace { old: peer.0, new: member(&address, incarnation) };
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::Update { id, peer, address, request, incarnation } => {
            let bootstrapped = u128::from(peer.0.0);
            let member = member(&address, incarnation.or(Some(bootstrapped)));
            let change = Change::Update { id: peer.0, member };
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::Readmit { id, peer, request } => {
            let change = Change::Readmit(peer.0);
            (id, Input::ChangeMembership { request: RequestId(request), change })
        }
        Command::AcceptLoss(id) => (id, Input::AcceptLoss),
        Command::Transfer(id, to) => (id, Input::TransferLeadership { to: to.map(|to| to.0) }),
        _ => return Ok(()),
    };
    cluster.step(id.0, input)
}

/// Returns the member at a port number. Its incarnation defaults to the port number.
fn member(address: &str, incarnation: Option<u128>) -> Member {
    let incarnation = incarnation.or_else(|| address.parse().ok()).unwrap_or(0);
    Member { address: format!(":{address}"), incarnation }
}

fn print_state(cluster: &mut Cluster, command: &Command) -> Done {
    if matches!(command, Command::Flight) {
        for e in cluster.network.flight.clone() {
            cluster.say(true, format!("{} → {}  {}", e.from, e.to, format::message(&e.message)));
        }
        return Ok(());
    }
    let (Command::Status(ids)
    | Command::Log(ids)
    | Command::Durable(ids)
    | Command::Membership(ids)) = command
    else {
        return Ok(());
    };
    let all: Vec<NodeId> = cluster.nodes.keys().copied().collect();
    let ids = if ids.is_empty() { all } else { ids.iter().map(|id| id.0).collect() };
    for id in ids {
        let node = cluster.node(id)?;
        let text = match command {
            Command::Status(_) => format::status(node),
            Command::Log(_) => format!("{id}  {}", format::log(&node.log)),
            Command::Durable(_) => {
                format!("{id}  {}  {}", node.disk.hard_state, format::log(&node.disk.log))
            }
            _ => format!("{id}  {}", node.membership()),
        };
        cluster.say(true, text);
    }
    Ok(())
}
