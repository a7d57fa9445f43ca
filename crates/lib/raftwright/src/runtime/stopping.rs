//! Tracks the nodes in this process that are still shutting down.
//!
//! Dropping a node must not block, so the node may keep using its data directory for a short time
//! afterwards. Code that opens the same directory next waits here until the old node has stopped.

use std::path::{self, Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::watch::Receiver;

use crate::block_on;
use crate::runtime::node_threads::End;
use crate::threads::lock;

/// Returns the nodes that are still shutting down, each as its data directory and the channel for
/// its final result.
fn stopping() -> MutexGuard<'static, Vec<(PathBuf, Receiver<End>)>> {
    static STOPPING: Mutex<Vec<(PathBuf, Receiver<End>)>> = Mutex::new(Vec::new());
    let mut nodes = lock(&STOPPING);
    nodes.retain(|(_, end)| end.borrow().is_none());
    nodes
}

/// Records that the node that uses `dir` was asked to stop. `dir` must be an absolute path.
pub(crate) fn add(dir: &Path, end: &Receiver<End>) {
    stopping().push((dir.into(), end.clone()));
}

/// Blocks while a node in this process that uses `dir` is still shutting down.
pub(crate) fn wait_for(dir: &Path) {
    let Ok(dir) = path::absolute(dir) else { return };
    let found = stopping().iter().find(|(used, _)| *used == dir).cloned();
    if let Some((_, mut end)) = found {
        // Only the moment at which the earlier node stops matters here, not its result.
        let _ended = block_on(end.wait_for(Option::is_some));
    }
}
