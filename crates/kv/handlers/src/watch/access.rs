//! Decides whether the client of a watch stream may see events.
//!
//! A stream lives for hours, while tokens expire and permissions change. The credentials are therefore
//! checked for each new watcher, and the permissions after each batch has been read.

use raftwright_store::Keys;
use raftwright_store::watcher::compacted_revision;

use super::{WatchStream, Watcher};
use crate::backend::{Backend, Observation};
use crate::messages::WatchResponse;
use crate::read::view::check_read;
use crate::status::{Code, Status};

/// The cancel reason for a watcher whose user lacks, or has lost, read permission for the keys.
pub(super) const DENIED: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

impl<B: Backend> WatchStream<B> {
    /// Authenticates a stream whose credentials have never been valid. Returns `false` after it has
    /// rejected the request.
    pub(super) async fn find_user(&mut self) -> Result<bool, Status> {
        if self.has_user {
            return Ok(true);
        }
        match self.etcd.authenticate_watch().await {
            Ok(_) => self.has_user = true,
            Err(status) if status.is_about_credentials() => {
                self.etcd
                    .record(Observation::WatchRefused(status.reason().unwrap_or(&status.text)));
                self.reject(0, cancel_reason(&status)).await?;
            }
            Err(status) => return Err(status),
        }
        Ok(self.has_user)
    }

    /// Checks the credentials before a watcher is created at `revision`. Returns `false` after it has
    /// rejected the request, or has ended the stream.
    pub(super) async fn renew_user(&mut self, revision: u64) -> Result<bool, Status> {
        match self.etcd.authenticate_watch().await {
            Ok(etcd) => {
                self.etcd = etcd;
                return Ok(true);
            }
            Err(status) if self.should_resume(&status) => self.ask_to_resume(status).await?,
            Err(status) => self.reject(revision, cancel_reason(&status)).await?,
        }
        Ok(false)
    }

    /// Returns `true` if the client may see the events of `keys` that have just been read. Fails if the
    /// client should resume on a new stream.
    pub(super) async fn check_access(&mut self, keys: &Keys) -> Result<bool, Status> {
        if check_read(&*self.etcd, keys).is_ok() {
            return Ok(true);
        }
        // The credentials may identify another user by now, for example because authentication has
        // been enabled.
        match self.etcd.authenticate_watch().await {
            Ok(etcd) => self.etcd = etcd,
            Err(status) if self.should_resume(&status) => return Err(status),
            Err(_) => return Ok(false),
        }
        Ok(check_read(&*self.etcd, keys).is_ok())
    }

    /// Returns `true` if a new stream may get past this authentication error.
    fn should_resume(&self, error: &Status) -> bool {
        self.options.logs_in_again
            || error.code == Code::Unavailable
            || error.is_too_many_requests()
    }

    /// Ends the stream with `Unavailable`, after which clients resume their watchers on a new one.
    ///
    /// A watcher resumes after the last revision that it was sent. If a compaction may have passed
    /// that revision, the watcher first gets a progress notification.
    pub(super) async fn ask_to_resume(&mut self, error: Status) -> Result<(), Status> {
        self.end = Some(Status { code: Code::Unavailable, reason: None, ..error });
        let compacted = self.etcd.read_own(compacted_revision).await?;
        // Read this before the marks, which then cover all unread changes up to it.
        let through = self.etcd.shared().feed().through();
        let mut positions = Vec::new();
        for (id, Watcher { selection, cursor, .. }) in &self.watchers {
            let revision = self.marks.get(*id).unwrap_or(through).min(through).max(cursor.after());
            if selection.compacted < compacted && revision <= through {
                positions.push((*id, revision));
            }
        }
        for (watch_id, revision) in positions {
            let response = WatchResponse { watch_id, ..Default::default() };
            self.queue_response(revision, response, Vec::new()).await?;
        }
        Ok(())
    }
}

/// Formats an error as etcd does when it cancels a watcher. Clients search this text.
fn cancel_reason(Status { code, text, .. }: &Status) -> String {
    format!("rpc error: code = {code:?} desc = {text}")
}
