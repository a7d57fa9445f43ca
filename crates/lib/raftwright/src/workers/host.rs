//! The thread that checks the host. It has its own thread because the check blocks on the disk, and
//! must not wait behind other work.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use raftwright_log::{Disk, LogFault, LogScrub};
use raftwright_replica::notice::Notice;
use tokio::sync::mpsc::UnboundedSender;

use crate::budget::{descriptor_usage, memory_usage};
use crate::event::ReactorEvent;
use crate::notice;
use crate::observe::Observed;
use crate::workers::worker::Worker;

/// Number of bytes of the log that one job reads back. A pass over 256 MiB then takes half an hour. At a
/// low load, each block has 4 KiB and costs a disk read, so a higher rate would rival the requests.
const SCRUB_BYTES: u64 = 128 * 1024;

/// Starts the thread. Each job checks that the log and the identity are still in the data directory,
/// and measures how close the process is to its resource limits.
pub(crate) fn start(
    disk: Arc<dyn Disk>,
    mut scrub: LogScrub,
    observed: Arc<Observed>,
    answers: UnboundedSender<ReactorEvent>,
) -> io::Result<Worker<()>> {
    let mut suspected: Vec<String> = Vec::new();
    let mut waiting_since: Option<Instant> = None;
    Worker::start("raft-host", answers, move |()| {
        waiting_since = disk.has_old_read().then(|| waiting_since.unwrap_or_else(Instant::now));
        // This job reads the disk too. If it hangs, no later job can report that.
        observed.set_reading_since(Some(waiting_since.unwrap_or_else(Instant::now)));
        observed.set_resources(memory_usage(), descriptor_usage());
        // A corrupt block is only reported. The member may well compact it before anything needs it,
        // so stopping would turn a few flipped bits on a majority into an outage.
        let (overwritten, corrupt) = match scrub.step(SCRUB_BYTES) {
            Ok(()) => (None, None),
            Err(LogFault::Overwritten(what)) => (Some(what), None),
            Err(LogFault::Corrupt(what)) => (None, Some(what)),
        };
        observed.set_log_corruption(corrupt);
        let loss = disk.find_loss().or(overwritten);
        observed.set_reading_since(waiting_since);
        let Some(loss) = loss else {
            suspected.clear();
            return None;
        };
        // The verdict is permanent and a network file system can fail briefly, so the next check
        // must find the same loss. A deletion in progress may show another file each time, so the
        // third loss in a row always counts.
        if suspected.contains(&loss) || suspected.len() >= 2 {
            let loss = match disk.rewrite_identity() {
                Ok(true) => {
                    let text = format!("{loss}; the identity was written again from memory");
                    notice::emit(&Notice::Warning(text));
                    suspected.clear();
                    return None;
                }
                Ok(false) => loss,
                Err(error) => format!("{loss}, and writing it again failed: {error}"),
            };
            return Some(ReactorEvent::FilesLost(loss));
        }
        suspected.push(loss);
        None
    })
}
