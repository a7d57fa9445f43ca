//! The nodes of this process that were asked to stop. Dropping a node must not block, so the next user of its data
//! directory waits instead.

use std::path::{self, Path, PathBuf};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::watch::Receiver;

use crate::block_on;
use crate::runtime::node_threads::End;
use crate::threads::lock;

/// Returns the data directory and the end of each such node that still runs.
fn stopping() -> MutexGuard<'static, Vec<(PathBuf, Receiver<End>)>> {
    static STOPPING: Mutex<Vec<(PathBuf, Receiver<End>)>> = Mutex::new(Vec::new());
    let mut nodes = lock(&STOPPING);
    nodes.retain(|(_, end)| end.borrow().is_none());
    nodes
}

/// Records that the node with this data directory, an absolute path, was asked to stop.
pub(crate) fn add(dir: &Path, end: &Receiver<End>) {
    stopping().push((dir.into(), end.clone()));
}

/// Blocks until no stopping node of this process has this data directory.
pub(crate) fn wait_for(dir: &Path) {
    let Ok(dir) = path::absolute(dir) else { return };
    let found = stopping().iter().find(|(used, _)| *used == dir).cloned();
    if let Some((_, mut end)) = found {
        let _ended = block_on(end.wait_for(Option::is_some));
    }
}
