//! Uploads the applied log entries to the backup target.
//!
//! Objects are uploaded one at a time and in order, so a leader that crashes at any moment leaves
//! no gap in the uploaded log.

use std::pin::pin;

use futures_util::future::select;
use prost::Message;
use raftwright_core::Index;
use raftwright_log::{Chunk, ReadError};
use raftwright_protocol::payload::time_of;
use raftwright_replica::replica::{BackupNeeds, BackupView};

use super::inventory::{Inventory, LogObject, LogStatus};
use super::{Member, Upload};
use crate::Error;
use crate::names::EntryRange;
use crate::objects::LogHeader;

/// Maximum size of a log object, as a multiple of the chunk size. Unlike chunks, log objects are
/// not uploaded concurrently.
const CHUNKS_PER_OBJECT: u64 = 4;

/// Entries that change nothing, such as timestamps, are uploaded once there are this many.
/// Otherwise the log would outgrow what the member retains, and the next change would follow a gap.
const IDLE_ENTRIES_MAX: u64 = 50_000;

/// How long a former leader tries to upload the last entries of its term, in retry pauses.
const LAST_UPLOAD_PAUSES: u64 = 2;

impl<M: Member> Upload<'_, M> {
    /// Continues the uploaded log where the earlier leaders have left it.
    pub(super) fn resume(&self, inventory: &Inventory) {
        let catalog = &mut *self.catalog.borrow_mut();
        catalog.is_resumed = true;
        let end = match inventory.manifests().map(|(_, it)| it.last_index()).min() {
            Some(start) => catalog.log.last_key_value().map_or(start, |(range, _)| range.last),
            // The audit will upload a checkpoint, which makes earlier entries unnecessary.
            None => self.view().applied,
        };
        self.advance(end);
        // A backup counts as superseded by its restore until it grows. If the operator has gone back
        // to this cluster, show that at once, even if no client writes.
        self.must_reach.set(Index(self.writer.get().since));
    }

    /// Uploads new entries once per interval. Returns only if the member has stopped.
    pub(super) async fn upload_entries(&self) {
        loop {
            let is_last = self.member.has_stopped();
            let began_ms = self.member.now_ms();
            let view = self.view();
            let mut result = Ok(());
            if self.has_entries_to_upload(&view) {
                result = self.upload_or_skip(&view).await;
            }
            if matches!(result, Err(Error::Full(_))) {
                self.skip_to_checkpoint(&view);
            }
            let pause_ms = match result {
                Ok(()) => self.settings.interval_ms,
                Err(_) => self.settings.interval_ms.min(self.settings.retry_ms()),
            };
            self.report(|progress| {
                // If the previous attempt failed, the target may have lost objects and needs a new
                // audit.
                progress.is_audited &= progress.entries_error.is_none();
                if result.is_ok() && progress.is_restorable() {
                    progress.complete_at_ms = began_ms.into();
                    progress.index = progress.index.max(self.uploaded.get());
                }
                progress.entries_error = result.err();
            });
            if is_last {
                return;
            }
            let next_ms = began_ms + pause_ms;
            if !self.member.has_stopped() {
                self.member.sleep(next_ms.saturating_sub(self.member.now_ms())).await;
            }
        }
    }

    /// Uploads what this member has applied in a term that has just ended.
    ///
    /// The next leader would upload the same entries, but there may be none: if all members are
    /// stopped together, the leader hands over to a member that is stopping too.
    pub(super) async fn upload_rest_of_term(&self) {
        let view = self.view();
        let is_same_backup = self.member.state().is_some_and(|state| state.id() == self.id);
        if !is_same_backup || !self.catalog.borrow().is_resumed {
            return;
        }
        if self.uploaded.get() >= view.last_change {
            return;
        }
        let end_ms = self.member.now_ms() + LAST_UPLOAD_PAUSES * self.settings.retry_ms();
        let give_up = async {
            while self.member.now_ms() < end_ms {
                self.member.sleep(self.settings.poll_ms()).await;
            }
        };
        // The result does not matter, because the next leader uploads whatever is missing.
        select(pin!(self.upload_through(&view, view.applied.min(view.durable))), pin!(give_up))
            .await;
        self.member.set_needs(BackupNeeds::default());
    }

    /// Entries that do not change the state, such as timestamps, are uploaded only with the
    /// next real change. An idle cluster therefore uploads nothing between elections.
    fn has_entries_to_upload(&self, view: &BackupView) -> bool {
        let uploaded = self.uploaded.get();
        uploaded < view.last_change.max(self.must_reach.get())
            || uploaded.0 + IDLE_ENTRIES_MAX <= view.applied.0
    }

    /// Uploads all remaining entries up to `view.applied`, and skips those that the log has lost.
    async fn upload_or_skip(&self, view: &BackupView) -> Result<(), Error> {
        // Until the entries are durable, the log on disk may contain others at their indexes.
        self.wait_for(|now| (now.durable >= view.applied).then_some(())).await;
        while !self.upload_through(view, view.applied).await? {
            self.needs_audit.set(true);
            let first = self.uploaded.get().next();
            let checkpoint = self.catalog.borrow().newest_index.min(view.applied);
            if first <= checkpoint {
                // Only the older checkpoint needs these entries, and the audit replaces it.
                self.advance(checkpoint);
            } else {
                self.skip(first, view.applied);
            }
        }
        Ok(())
    }

    /// Gives up the entries that the newest checkpoint includes, because the target is full. The
    /// audit then replaces the older checkpoint, after which the log in the target can expire.
    fn skip_to_checkpoint(&self, view: &BackupView) {
        let first = self.uploaded.get().next();
        let checkpoint = self.catalog.borrow().newest_index.min(view.applied);
        if first <= checkpoint {
            self.needs_audit.set(true);
            self.advance(checkpoint);
            self.report(|progress| progress.gap = Some((first, checkpoint)));
        }
    }

    /// Uploads the entries up to `end`. Returns `false` if the log no longer has the next entry.
    async fn upload_through(&self, view: &BackupView, end: Index) -> Result<bool, Error> {
        while self.uploaded.get() < end {
            let first = self.uploaded.get().next();
            let bytes_max = CHUNKS_PER_OBJECT * self.settings.chunk_bytes;
            let Some(chunk) = self.read_log(first, end, bytes_max)? else { return Ok(false) };
            let last = Index(first.0 + chunk.entries.len() as u64 - 1);
            let is_whole = last == view.applied;
            let time = chunk.entries.iter().rev().find_map(|it| time_of(it.kind, &it.payload));
            let header = LogHeader {
                date_ms: time.map_or(view.date_ms, |time| time.date_ms),
                time_ms: time.map_or(view.time_ms, |time| time.cluster_ms),
                digest: is_whole.then_some(view.digest),
                revision: is_whole.then_some(view.revision),
            };
            let header_bytes = header.encode_length_delimited_to_vec();
            let entries = chunk.bytes.iter().map(|bytes| &bytes[..]);
            let body: Vec<&[u8]> = [&header_bytes[..]].into_iter().chain(entries).collect();

            // If an earlier attempt has created the object, it contains the same entries.
            let range = EntryRange { first, last, writer: self.writer.get() };
            let object = |status| LogObject { digest: header.digest, status };
            self.catalog.borrow_mut().log.entry(range).or_insert(object(LogStatus::Attempted));
            self.folder.create(&range, &body).await?;
            self.catalog.borrow_mut().log.insert(range, object(LogStatus::Unread));
            self.log_bytes.update(|sum| sum + body.iter().map(|it| it.len() as u64).sum::<u64>());
            self.advance(last);
        }
        Ok(true)
    }

    /// Reads entries from the member's log. Returns `None` if the first entry is no longer in the
    /// log, or if the log is corrupt there.
    fn read_log(&self, first: Index, last: Index, bytes_max: u64) -> Result<Option<Chunk>, Error> {
        match self.member.log().read(first, last, bytes_max) {
            Ok(chunk) => Ok(Some(chunk)),
            Err(ReadError::Missing { .. } | ReadError::Corrupt { .. }) => Ok(None),
            Err(error) => Err(Error::cannot("read the log")(error)),
        }
    }

    /// Records that the entries up to `uploaded` are done, which allows the member to compact them.
    fn advance(&self, uploaded: Index) {
        assert!(uploaded >= self.uploaded.get(), "the uploaded index must not decrease");
        self.uploaded.set(uploaded);
        self.change_needs(|needs| needs.log_after = Some(uploaded));
    }

    /// Skips entries that can no longer be read from the log. This leaves a gap in the backup, and
    /// restores work again from the next checkpoint onward.
    fn skip(&self, first: Index, last: Index) {
        self.advance(last);
        self.report(|progress| {
            progress.gap = Some((first, last));
            let why = format!(
                "entries {first} to {last} were compacted or corrupt when they were to be uploaded"
            );
            progress.awaits_checkpoint = Some(why);
        });
    }
}
