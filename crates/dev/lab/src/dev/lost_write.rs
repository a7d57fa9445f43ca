//! The console's experiment "Isolate the leader, then append", which produces an uncommitted entry.
//!
//! A person cannot do this reliably by hand. An isolated leader steps down after one election
//! timeout, and a client cannot write to it at all unless the client already has a session, because
//! opening one needs a commit. So a single request performs all steps with an ordinary client:
//!
//! 1. Append a first message at the leader, which opens the session.
//! 2. Switch to slow motion, so that step 4 has ten election timeouts to complete.
//! 3. Isolate the leader, and wait until it has lost its connections to all peers.
//! 4. Send the user's message, and wait until the leader's log has grown.
//! 5. Drop the client, so that it cannot retry the write later, and restore the previous speed.
//!
//! The entry then stays in the old leader's log until the user heals the partition. If the other
//! voters have elected a new leader by then, the entry is overwritten. Otherwise it may still be
//! committed.

use std::sync::mpsc::Sender;
use std::thread;
use std::time::{Duration, Instant};

use raftwright::client::{Client, ClientOptions};
use raftwright_cli::client::ClientConfig;
use raftwright_cli::errors::{Problem, READ};
use raftwright_cli::exit::Exit;
use raftwright_cli::values::address;
use raftwright_protocol::{Address, MembersView, fill};
use serde_json::{Value, json};

use super::control::{ControlRequest, ServerName, ask_cluster_thread};
use super::event::DevEvent;

/// The message that opens the session. It is committed on all servers.
const FIRST_MESSAGE: &[u8] = b"hello";

/// The timeout of each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// How often the leader is polled while a step waits for it.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Isolates the leader and appends `message` to its log. Returns the leader's address, and the index
/// and term of the uncommitted entry.
pub(super) fn append_at_isolated_leader(
    message: &[u8],
    events: &Sender<DevEvent>,
) -> Result<Value, Problem> {
    let faults = ask_cluster_thread(ControlRequest::Faults, events)?;
    let servers = faults["servers"].as_array().map(Vec::as_slice).unwrap_or_default();
    if servers.iter().any(|server| server["state"] != "running") {
        return Err(Problem::new(Exit::Rejected, "this experiment needs a healthy cluster")
            .hint("press Heal all first"));
    }
    // Ask the cluster itself, so that the request waits for an election that is in progress.
    let addresses = servers.iter().filter_map(|server| address(server["address"].as_str()?).ok());
    let addresses: Vec<Address> = addresses.collect();
    let config = ClientConfig::without_credentials(addresses.clone(), Some(STEP_TIMEOUT));
    let options = || fill!(ClientOptions { timeout: STEP_TIMEOUT, ..config.store_options() });
    let connect = |addresses: Vec<Address>| {
        Client::new(addresses, options())
            .map_err(|error| Problem::new(Exit::Io, format!("cannot create a client: {error}")))
    };
    let view = config.wait(connect(addresses)?.members(), READ)?;
    check_other_voters(&view)?;
    let leader = view.members.iter().find(|member| member.leader);
    let Some(Ok(leader)) = leader.map(|member| address(&member.address)) else {
        return Err(Problem::new(Exit::Rejected, "there is no leader at the moment")
            .hint("try again after the election"));
    };

    let client = connect(vec![leader.clone()])?;
    config.wait(client.write(raftwright_store::message(FIRST_MESSAGE)), "appended")?;

    let was_slow = faults["is_slow"] == true;
    if !was_slow {
        ask_cluster_thread(ControlRequest::Slow(true), events)?;
    }
    let result = isolate_and_append(&leader, client, &config, message, events);
    if !was_slow {
        ask_cluster_thread(ControlRequest::Slow(false), events)?;
    }
    result
}

/// Checks that the voters other than the leader are a quorum, so that they can elect a new leader.
fn check_other_voters(view: &MembersView) -> Result<(), Problem> {
    let voters: Vec<_> = view.members.iter().filter(|member| member.voter).collect();
    if voters.len() < 3 {
        let what = format!(
            "this experiment needs at least three voters, so that the others can elect a new \
             leader; the cluster has {}",
            voters.len()
        );
        return Err(Problem::new(Exit::Rejected, what).hint("to add a voter: raft dev add"));
    }
    let others = voters.iter().filter(|voter| !voter.leader && voter.connected).count();
    if others <= voters.len() / 2 {
        let what = "too few of the other voters are connected to elect a new leader";
        return Err(Problem::new(Exit::Rejected, what).hint("try again when they have reconnected"));
    }
    Ok(())
}

/// Performs steps 3 and 4, and drops the client.
fn isolate_and_append(
    leader: &Address,
    client: Client,
    config: &ClientConfig,
    message: &[u8],
    events: &Sender<DevEvent>,
) -> Result<Value, Problem> {
    // The server learns about the fault through a pipe. A write that overtook the fault would be
    // committed.
    ask_cluster_thread(ControlRequest::Cut(ServerName::Address(leader.clone())), events)?;
    poll_until(leader, "lose its connections", || {
        let view = config.wait(client.members(), READ)?;
        Ok(view.members.iter().all(|member| member.leader || !member.connected))
    })?;

    let before = config.wait(client.status(), READ)?.last_log_id;
    // The write cannot commit, so do not wait for its result.
    let _pending = client.write(raftwright_store::message(message));
    let mut last = before;
    poll_until(leader, "append the message", || {
        last = config.wait(client.status(), READ)?.last_log_id;
        Ok(last != before)
    })?;
    Ok(json!({ "server": leader.to_string(), "index": last.index.0, "term": last.term.0 }))
}

/// Polls until `is_done` returns `true`. `action` says what the leader is expected to do.
fn poll_until(
    leader: &Address,
    action: &str,
    mut is_done: impl FnMut() -> Result<bool, Problem>,
) -> Result<(), Problem> {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !is_done()? {
        if Instant::now() >= deadline {
            let what = format!("{leader} did not {action} within {} s", STEP_TIMEOUT.as_secs());
            return Err(Problem::new(Exit::Unknown, what).hint("press Heal all, and try again"));
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
