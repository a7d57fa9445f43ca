//! Faults of a local cluster: servers that are paused or cut off, and slow motion.

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use serde_json::{Value, json};

use super::children::{ManagedServer, ServerProcess};
use super::event::FaultChange;

/// Carries out a change. Returns a sentence about it, if there was one.
pub(super) fn change(
    change: FaultChange,
    servers: &mut [ManagedServer],
    is_slow: &mut bool,
) -> Result<Option<String>, Problem> {
    let text = match change {
        FaultChange::None => return Ok(None),
        FaultChange::Pause(address) => {
            running(servers, &address)?.set_paused(true);
            format!("paused {address}")
        }
        FaultChange::Cut(address) => {
            running(servers, &address)?.faults.is_cut_off = true;
            format!("cut {address} off from the other servers")
        }
        FaultChange::Heal => {
            for child in servers.iter_mut().filter_map(|server| server.child.as_mut()) {
                child.set_paused(false);
                child.faults.is_cut_off = false;
            }
            "no server is paused or cut off any more".into()
        }
        FaultChange::Slow(wanted) => {
            *is_slow = wanted;
            if wanted { "slow motion: timers take ten times as long" } else { "normal speed" }
                .into()
        }
    };
    for child in servers.iter_mut().filter_map(|server| server.child.as_mut()) {
        child.send_faults(*is_slow);
    }
    Ok(Some(text))
}

/// Returns the state of each server, and the speed.
pub(super) fn faults_object(servers: &[ManagedServer], is_slow: bool) -> Value {
    let row = |server: &ManagedServer| {
        let state = match &server.child {
            None => "down",
            Some(child) if child.is_paused => "paused",
            Some(child) if child.faults.is_cut_off => "cut off",
            Some(_) => "running",
        };
        json!({ "address": server.address.to_string(), "state": state })
    };
    json!({ "servers": servers.iter().map(row).collect::<Value>(), "is_slow": is_slow })
}

fn running<'a>(
    servers: &'a mut [ManagedServer],
    address: &str,
) -> Result<&'a mut ServerProcess, Problem> {
    let server = servers.iter_mut().find(|server| server.address.to_string() == address);
    server.and_then(|server| server.child.as_mut()).ok_or_else(|| {
        Problem::new(Exit::Refused, format!("{address} is not running"))
            .hint(format!("to start it: raft dev restart {address}"))
    })
}
