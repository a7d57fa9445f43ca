//! Faults of a local cluster: servers that are paused or cut off, and slow motion.

use raftwright::Faults;
use serde_json::{Value, json};

use super::ManagedServer;
use crate::errors::Problem;
use crate::exit::Exit;

/// A change of the faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FaultChange {
    /// Changes nothing, and only reports the faults.
    None,
    Pause(String),
    Cut(String),
    Heal,
    Slow(bool),
}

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

/// Encodes faults as one byte for the standard input of a server.
pub(super) fn encode(faults: Faults) -> u8 {
    b'0' + u8::from(faults.is_cut_off) + 2 * u8::from(faults.is_slow)
}

/// Decodes a byte from the standard input of a server.
pub(crate) fn decode(byte: u8) -> Option<Faults> {
    matches!(byte, b'0'..=b'3')
        .then_some(Faults { is_cut_off: byte & 1 != 0, is_slow: byte & 2 != 0 })
}

fn running<'a>(
    servers: &'a mut [ManagedServer],
    address: &str,
) -> Result<&'a mut super::ServerProcess, Problem> {
    let server = servers.iter_mut().find(|server| server.address.to_string() == address);
    server.and_then(|server| server.child.as_mut()).ok_or_else(|| {
        Problem::new(Exit::Refused, format!("{address} is not running"))
            .hint(format!("to start it: raft dev restart {address}"))
    })
}
