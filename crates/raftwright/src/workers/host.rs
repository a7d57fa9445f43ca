//! The thread that checks the host. It has its own thread because the check blocks on the disk, and
//! must not wait behind other work.

use std::io;
use std::sync::Arc;

use raftwright_log::Disk;
use tokio::sync::mpsc::UnboundedSender;

use crate::budget::{descriptor_usage, memory_usage};
use crate::event::ReactorEvent;
use crate::observe::Observed;
use crate::workers::worker::Worker;

/// Starts the thread. Each job checks that the files of the data directory still exist, and measures
/// how close the process is to its resource limits.
pub(crate) fn start(
    disk: Arc<dyn Disk>,
    observed: Arc<Observed>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<()>> {
    let mut suspected: Vec<String> = Vec::new();
    Worker::start("raft-host", answers, move |(), _| {
        observed.set_resources(memory_usage(), descriptor_usage());
        let Some(loss) = disk.find_loss() else {
            suspected.clear();
            return None;
        };
        // The verdict is permanent and a network file system can fail briefly, so the next check
        // must find the same loss. A deletion in progress may show another file each time, so the
        // third loss in a row always counts.
        if suspected.contains(&loss) || suspected.len() >= 2 {
            return Some(ReactorEvent::FilesLost(loss));
        }
        suspected.push(loss);
        None
    })
}
