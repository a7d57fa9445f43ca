//! Reads the standard input of a server that was started by `raft dev`.
//!
//! Each byte from the parent process says which faults (a partition, slow motion) to inject into
//! the node. At end of file the server exits, so it never outlives the parent, even if the parent
//! is killed.

use std::io::{self, Read};
use std::process;
use std::sync::{Arc, Mutex, PoisonError};

use raftwright::Node;
use raftwright::internal::Faults;
use raftwright_store::Store;

use crate::errors::Problem;
use crate::host::machine::spawn_thread;
use crate::local_cluster::decode_faults;

/// The faults that the parent has requested, and the node to inject them into.
#[derive(Default)]
pub(super) struct FaultInjection {
    faults: Faults,
    /// `None` until the node has started.
    node: Option<Node<Store>>,
}

/// Starts the thread that reads standard input.
pub(super) fn follow_parent() -> Result<Arc<Mutex<FaultInjection>>, Problem> {
    let injection = Arc::new(Mutex::new(FaultInjection::default()));
    let shared = Arc::clone(&injection);
    spawn_thread("parent", move || {
        // A read error means the same as the end of the input: the parent process is gone.
        for faults in io::stdin().lock().bytes().map_while(Result::ok).filter_map(decode_faults) {
            let mut state = shared.lock().unwrap_or_else(PoisonError::into_inner);
            state.faults = faults;
            if let Some(node) = &state.node {
                node.set_faults(faults);
            }
        }
        process::exit(0)
    })?;
    Ok(injection)
}

/// Registers the started node, so that it gets the currently requested faults and all later ones.
pub(super) fn attach_node(injection: &Mutex<FaultInjection>, node: &Node<Store>) {
    let mut state = injection.lock().unwrap_or_else(PoisonError::into_inner);
    node.set_faults(state.faults);
    state.node = Some(node.clone());
}
