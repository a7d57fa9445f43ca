//! Erases the entries that a snapshot can replace from the files of the log, and waits for that.

use std::time::{Duration, Instant};

use raftwright_log::SpareMaker;
use raftwright_replica::StateMachine;
use raftwright_replica::notice::Notice;
use raftwright_replica::server::EraseObstacle;

use crate::event::NodeRequest;
use crate::{Node, notice};

/// How often the member is asked to continue.
const POLL: Duration = Duration::from_millis(20);
/// How long to wait for a peer, the backup or disk space. `etcdctl` gives up after 5 s by default.
const OBSTACLE_WAIT: Duration = Duration::from_secs(2);
/// How long the whole erasure may take.
const TIMEOUT: Duration = Duration::from_secs(60);

#[doc(hidden)]
impl<M: StateMachine> Node<M> {
    /// Replaces all files of this node's log, so that they have nothing that was written before the
    /// call. Writes continue meanwhile. Must be called within a tokio runtime.
    ///
    /// Entries that a connected peer or the backup still needs after a short wait stay, which is
    /// logged but is not an error.
    ///
    /// # Errors
    /// Returns why the files could not be replaced, for example because the disk is full.
    pub async fn erase_log(&self) -> Result<(), String> {
        let (spares, _) = self.continue_erasing().await?;
        spares.mark_stale();
        let began = Instant::now();
        let mut blocked_for = Duration::ZERO;
        while self.has_stale_files(&spares).await? {
            let polled = Instant::now();
            let (_, obstacle) = self.continue_erasing().await?;
            tokio::time::sleep(POLL).await;
            if obstacle.is_some() {
                blocked_for += polled.elapsed();
            }
            match obstacle.filter(|_| blocked_for >= OBSTACLE_WAIT) {
                Some(EraseObstacle::NoSegment(error)) => return Err(error),
                Some(EraseObstacle::Needed) => {
                    notice::emit(&Notice::Warning(
                        "old values remain in the write-ahead log, because a follower or the backup \
                         still needs their entries; defragment again when it has caught up"
                            .into(),
                    ));
                    break;
                }
                None if began.elapsed() >= TIMEOUT => {
                    return Err(format!("its old files still exist after {} s", TIMEOUT.as_secs()));
                }
                None => {}
            }
        }
        Ok(())
    }

    async fn continue_erasing(&self) -> Result<(SpareMaker, Option<EraseObstacle>), String> {
        let (answer, answered) = tokio::sync::oneshot::channel();
        self.shared.send(NodeRequest::EraseLog(answer));
        answered.await.map_err(|_| "this server has stopped, or is not a member".into())
    }

    async fn has_stale_files(&self, spares: &SpareMaker) -> Result<bool, String> {
        let spares = spares.clone();
        let checked = self.run_blocking(move || spares.has_stale_files()).await;
        let checked = checked.map_err(|error| error.to_string())?;
        checked.map_err(|error| format!("cannot list or sync the directory wal: {error}"))
    }
}
