//! Standard input of a server that `raft dev` has started. Each byte sets the faults of the node, and the end
//! of the input ends the process. That happens however the parent process ends.

use std::io::{self, Read};
use std::process;
use std::sync::{Arc, Mutex, PoisonError};

use raftwright::frontend::Frontend;
use raftwright::{Faults, Node};
use raftwright_store::Store;

use crate::errors::Problem;
use crate::host::machine::spawn_thread;
use crate::local_cluster::decode_faults;

/// The faults that the parent wants, and the node once it has started.
pub(super) type WantedFaults = Arc<Mutex<(Faults, Option<Node<Store>>)>>;

/// Reads standard input on a thread.
pub(super) fn follow_parent() -> Result<WantedFaults, Problem> {
    let wanted = WantedFaults::default();
    let shared = Arc::clone(&wanted);
    spawn_thread("parent", move || {
        for faults in io::stdin().lock().bytes().map_while(Result::ok).filter_map(decode_faults) {
            let mut wanted = shared.lock().unwrap_or_else(PoisonError::into_inner);
            wanted.0 = faults;
            wanted.1.iter().for_each(|node| node.set_faults(faults));
        }
        process::exit(0)
    })?;
    Ok(wanted)
}

/// Gives a node the faults that are wanted now, and all later ones.
pub(super) fn give_faults_to(wanted: &WantedFaults, node: &Node<Store>) {
    let mut wanted = wanted.lock().unwrap_or_else(PoisonError::into_inner);
    node.set_faults(wanted.0);
    wanted.1 = Some(node.clone());
}
