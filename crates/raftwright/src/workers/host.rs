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
    Worker::start("raft-host", answers, move |(), _| {
        observed.set_resources(memory_usage(), descriptor_usage());
        disk.find_loss().map(ReactorEvent::FilesLost)
    })
}
