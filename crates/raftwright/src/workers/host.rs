//! The thread that checks the host. It has its own thread because the check blocks on the disk, and
//! must not wait behind other work.

use std::io;
use std::sync::Arc;

use raftwright_log::Disk;
use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::workers::worker::Worker;

/// Starts the thread. Each job checks that the files of the data directory still exist.
pub(crate) fn start(
    disk: Arc<dyn Disk>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<()>> {
    Worker::start("raft-host", answers, move |(), _| disk.find_loss().map(ReactorEvent::FilesLost))
}
