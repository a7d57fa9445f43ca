//! Uploads the applied log entries to the backup target.
//!
//! Objects are uploaded one at a time and in order, so a leader that crashes at any moment leaves
//! no gap in the uploaded log.

use prost::Message;
use raftwright_core::{Index, LogId};
use raftwright_log::{Chunk, Entry, ReadError};
use raftwright_protocol::payload::time_of;
use raftwright_server::replica::BackupView;

use super::{Leader, Upload};
use crate::names::EntryRange;
use crate::objects::LogHeader;
use crate::{Error, Target, or_unusable};

/// Maximum size of a log object, as a multiple of the chunk size. Unlike chunks, log objects are
/// not uploaded concurrently.
const CHUNKS_PER_OBJECT: u64 = 4;

/// The result of comparing the log in the backup with this member's log.
pub(super) enum History {
    Same,
    /// The logs differ, because the whole cluster was reset to an earlier state or has discarded
    /// committed entries.
    Diverged,
    /// The member's log no longer contains the entry that is needed for the comparison.
    Unknown,
}

fn date_of(entry: &Entry) -> Option<u64> {
    time_of(entry.kind, &entry.payload).map(|time| time.date_ms)
}

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Uploads new entries once per interval. Returns only if the member has stopped.
    pub(super) async fn upload_entries(&self) {
        self.change_needs(|needs| needs.log_after = Some(self.uploaded.get()));
        loop {
            let is_last = self.leader.has_stopped();
            let began_ms = self.leader.now_ms();
            let view = self.view();
            // Entries that do not change the state, such as a new leader's first entry, are
            // uploaded only with the next real change. An idle cluster therefore uploads nothing.
            let has_work = self.uploaded.get() < view.last_change.max(self.must_reach.get());
            let result = if has_work { self.upload_through(view).await } else { Ok(()) };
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
            let next_ms = began_ms + self.settings.interval_ms;
            if !self.leader.has_stopped() {
                self.leader.sleep(next_ms.saturating_sub(self.leader.now_ms())).await;
            }
        }
    }

    /// Uploads all remaining entries up to `view.applied`.
    async fn upload_through(&self, view: BackupView) -> Result<(), Error> {
        self.await_durable(view.applied).await;
        while self.uploaded.get() < view.applied {
            let first = self.uploaded.get().next();
            let bytes_max = CHUNKS_PER_OBJECT * self.settings.chunk_bytes;
            let Some(chunk) = self.read_log(first, view.applied, bytes_max)? else {
                self.skip(first, view.applied);
                break;
            };
            let last = Index(first.0 + chunk.entries.len() as u64 - 1);
            let is_whole = last == view.applied;
            let header = LogHeader {
                date_ms: chunk.entries.iter().rev().find_map(date_of).unwrap_or(view.date_ms),
                digest: is_whole.then_some(view.digest),
                revision: is_whole.then_some(view.revision),
            };
            let header_bytes = header.encode_length_delimited_to_vec();
            let entries = chunk.bytes.iter().map(|bytes| &bytes[..]);
            let body: Vec<&[u8]> = [&header_bytes[..]].into_iter().chain(entries).collect();
            // If the object already exists, it contains the same entries, because they are
            // committed.
            self.folder.create(&EntryRange { first, last }, &body).await?;
            self.log_bytes.update(|sum| sum + body.iter().map(|it| it.len() as u64).sum::<u64>());
            self.advance(last);
        }
        Ok(())
    }

    /// Reads entries from the member's log. Returns `None` if the first entry is no longer in the
    /// log, or if the log is corrupt there.
    fn read_log(&self, first: Index, last: Index, bytes_max: u64) -> Result<Option<Chunk>, Error> {
        match self.leader.log().read(first, last, bytes_max) {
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
        self.unusable_through.set(last);
        self.report(|progress| {
            progress.gap = Some((first, last));
            let why = format!(
                "entries {first} to {last} were no longer in the log when they were to be uploaded"
            );
            progress.awaits_checkpoint = Some(why);
        });
    }

    /// Compares the end of the backup with the member's log.
    ///
    /// The comparison uses an entry of `last`, which is the last log object after the newest
    /// checkpoint. If there is no such object or it is unusable, the comparison uses the term of
    /// the checkpoint's last entry.
    pub(super) async fn compare_end(
        &self,
        checkpoint: LogId,
        last: Option<EntryRange>,
    ) -> Result<History, Error> {
        let mut backed_up = Vec::new();
        if let Some(range) = last {
            match or_unusable(self.folder.entries(range).await)? {
                Ok((_, entries)) => backed_up = entries,
                Err(_) => self.unusable_through.set(range.last),
            }
        }

        // Prefer an entry with a date. Two diverged clusters can reach the same term, but are very
        // unlikely to write the same command with the same date.
        let theirs = backed_up.iter().rfind(|entry| date_of(entry).is_some()).or(backed_up.last());
        let index = theirs.map_or(checkpoint.index, |entry| entry.index);
        self.await_durable(index).await;
        let own = self.read_log(index, index, 1)?.and_then(|mut chunk| chunk.entries.pop());
        let is_same = match (own, theirs) {
            (Some(own), Some(theirs)) => own == *theirs,
            (Some(own), None) => own.term == checkpoint.term,
            (None, None) if self.view().snapshot == checkpoint => true,
            (None, _) => return Ok(History::Unknown),
        };
        Ok(if is_same { History::Same } else { History::Diverged })
    }
}
