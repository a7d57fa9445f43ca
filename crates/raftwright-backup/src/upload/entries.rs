//! Uploads the applied entries, one object at a time, so that the log in the target ends cleanly whenever a leader dies.

use prost::Message;
use raftwright_core::{Index, LogId};
use raftwright_log::{Chunk, Entry, ReadError};
use raftwright_protocol::payload::time_of;
use raftwright_server::replica::BackupView;

use super::{Leader, Upload};
use crate::names::EntryRange;
use crate::objects::LogHeader;
use crate::{Error, Target, or_unusable};

/// Bytes of an object with entries, as a multiple of those of a chunk. Unlike chunks, these are not uploaded side by side.
const CHUNKS_PER_OBJECT: u64 = 4;

/// The history in the target, compared with that of this member.
pub(super) enum History {
    Same,
    /// The whole cluster was put back to an earlier state, or has given up committed entries.
    Other,
    /// The log no longer has the entries that would tell.
    Unknown,
}

fn date_of(entry: &Entry) -> Option<u64> {
    time_of(entry.kind, &entry.payload).map(|time| time.date_ms)
}

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Ends only if the member has stopped.
    pub(super) async fn upload_entries(&self) {
        self.change_needs(|needs| needs.log_after = Some(self.uploaded.get()));
        loop {
            let is_last = self.leader.has_stopped();
            let began_ms = self.leader.now_ms();
            let view = self.view();
            // Entries that change nothing, such as the first one of a leader, wait for the next change. So an idle
            // cluster uploads nothing.
            let has_work = self.uploaded.get() < view.last_change.max(self.must_reach.get());
            let result = if has_work { self.upload_through(view).await } else { Ok(()) };
            self.report(|progress| {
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

    /// Uploads the entries that a view has applied.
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
            let header = header.encode_length_delimited_to_vec();
            let entries = chunk.bytes.iter().map(|bytes| &bytes[..]);
            let body: Vec<&[u8]> = [&header[..]].into_iter().chain(entries).collect();
            // If it exists, it has the same entries: they are committed.
            self.folder.create(&EntryRange { first, last }, &body).await?;
            self.log_bytes.update(|sum| sum + body.iter().map(|it| it.len() as u64).sum::<u64>());
            self.advance(last);
        }
        Ok(())
    }

    /// Returns `None` if the log no longer has the first entry.
    fn read_log(&self, first: Index, last: Index, bytes_max: u64) -> Result<Option<Chunk>, Error> {
        match self.leader.log().read(first, last, bytes_max) {
            Ok(chunk) => Ok(Some(chunk)),
            Err(ReadError::Missing { .. } | ReadError::Corrupt { .. }) => Ok(None),
            Err(error) => Err(Error::cannot("read the log")(error)),
        }
    }

    fn advance(&self, uploaded: Index) {
        self.uploaded.set(uploaded);
        self.change_needs(|needs| needs.log_after = Some(uploaded));
    }

    /// Gives up some entries. The next checkpoint closes the gap.
    fn skip(&self, first: Index, last: Index) {
        self.advance(last);
        self.unusable_through.set(last);
        self.report(|progress| {
            progress.gap = Some((first, last));
            let why = format!("the entries {first} to {last} left the log before their upload");
            progress.awaits_checkpoint = Some(why);
        });
    }

    /// Compares the end of the backup with the log: the last object after the newest checkpoint, or else its last entry.
    pub(super) async fn compare_end(
        &self,
        checkpoint: LogId,
        last: Option<EntryRange>,
    ) -> Result<History, Error> {
        let mut theirs = Vec::new();
        if let Some(range) = last {
            match or_unusable(self.folder.entries(range).await)? {
                Ok((_, entries)) => theirs = entries,
                Err(_) => self.unusable_through.set(range.last),
            }
        }
        // Clusters that part can reach the same term, but hardly write the same command with the same date.
        let theirs = theirs.iter().rfind(|entry| date_of(entry).is_some()).or(theirs.last());
        let index = theirs.map_or(checkpoint.index, |entry| entry.index);
        self.await_durable(index).await;
        let own = self.read_log(index, index, 1)?.and_then(|mut chunk| chunk.entries.pop());
        let is_same = match (own, theirs) {
            (Some(own), Some(theirs)) => own == *theirs,
            (Some(own), None) => own.term == checkpoint.term,
            (None, None) if self.view().snapshot == checkpoint => true,
            (None, _) => return Ok(History::Unknown),
        };
        Ok(if is_same { History::Same } else { History::Other })
    }
}
