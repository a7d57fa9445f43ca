//! Uploads a snapshot as a checkpoint. The snapshot is split into chunks, and only the chunks that
//! the backup lacks are uploaded. The manifest, which lists the chunks, is written last.
//!
//! **Invariant:** checkpoint n uses only chunks of checkpoint n - 2, and chunks that were uploaded
//! under the number n. Only one leader can create the manifest with that number. This has two
//! consequences:
//!
//! - Consecutive checkpoints never share a chunk, so one bad object cannot make both unusable.
//! - Once a checkpoint has stopped using a chunk, no later checkpoint needs it. A deposed leader's
//!   deletions therefore do no harm, even if they arrive hours late.
//!
//! # Example
//!
//! Chunks are shown as `NUMBER-HASH`, with a letter for each hash.
//!
//! ```text
//! checkpoint   data   chunks       uploaded
//! 1            a b    1-a  1-b     1-a  1-b
//! 2            a b    2-a  2-b     2-a  2-b
//! 3            a c    1-a  3-c     3-c
//! 4            a c    2-a  4-c     4-c
//! 5            a b    1-a  5-b     5-b
//! ```
//!
//! Checkpoint 5 uploads `b` again, although `1-b` may still exist. Checkpoint 3 does not use `1-b`,
//! so a request to delete that chunk may already be in flight.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::iter;

use futures_util::future::join;
use futures_util::stream::{self, TryStreamExt};
use prost::Message;
use raftwright_core::Index;
use raftwright_log::{ChosenFile, ListedFile, SnapshotReader};
use raftwright_replica::replica::{BackupView, decode_configuration};

use super::inventory::Inventory;
use super::reuse::choose_reused;
use super::{Member, Upload};
use crate::Error;
use crate::names::{CheckpointNumber, ChunkId};
use crate::objects::{ChunkRef, FileRef, Manifest, StateHash};

/// Maximum number of concurrent chunk uploads.
const UPLOADS: usize = 4;

/// A checkpoint that is being uploaded.
struct NewCheckpoint<'a> {
    number: CheckpointNumber,
    /// Index of the last log entry that the snapshot includes.
    index: Index,
    /// The chunks that exist in the backup target and may be used without an upload, by hash.
    usable: BTreeMap<u128, ChunkId>,
    /// The chunks of the checkpoint that this one builds on.
    inherited: BTreeSet<ChunkId>,
    /// The files of that checkpoint whose chunks are all usable.
    earlier_files: Vec<&'a FileRef>,
}

impl<'a> NewCheckpoint<'a> {
    /// Prepares the checkpoint `number`, which builds on `earlier`. `chunks` are the chunks that
    /// exist in the backup target and are not known to be corrupt.
    fn new(
        number: CheckpointNumber,
        index: Index,
        earlier: Option<&'a Manifest>,
        chunks: &BTreeSet<ChunkId>,
    ) -> Self {
        let inherited: BTreeSet<ChunkId> =
            earlier.iter().flat_map(|it| it.chunks()).map(ChunkRef::id).collect();
        // Chunks that already have the new number were left by an interrupted attempt.
        let is_usable = |id: &&ChunkId| id.checkpoint == number || inherited.contains(id);
        let usable = chunks.iter().filter(is_usable).map(|id| (id.hash, *id)).collect();
        let is_whole = |file: &&FileRef| file.chunks.iter().all(|it| chunks.contains(&it.id()));
        let earlier_files = earlier.iter().flat_map(|it| &it.files).filter(is_whole).collect();
        Self { number, index, usable, inherited, earlier_files }
    }

    /// Returns `true` if the invariant of this module allows the checkpoint to use this chunk.
    fn may_use(&self, id: ChunkId) -> bool {
        id.checkpoint == self.number || self.inherited.contains(&id)
    }
}

impl<M: Member> Upload<'_, M> {
    /// Uploads a checkpoint of the current state. If another leader creates the checkpoint with the
    /// same number first, that leader's checkpoint is kept.
    pub(super) async fn upload_checkpoint(&self, inventory: &Inventory) -> Result<(), Error> {
        let from = self.view().applied;
        // If the target currently fails to accept entries, do not waste a snapshot and a hash on
        // it. A full target is the exception, because only a checkpoint lets old objects expire.
        if let Some(error) = &self.progress.borrow().entries_error
            && !matches!(error, Error::Full(_))
        {
            return Err(error.clone());
        }

        let log_bytes = self.log_bytes.get();
        self.change_needs(|needs| needs.snapshot_from = Some(from));
        let result = self.upload_snapshot(inventory, from).await;
        self.change_needs(|needs| (needs.snapshot_from, needs.hash_from) = (None, None));
        self.report(|progress| progress.uploading = None);
        if matches!(result, Err(Error::Full(_))) {
            self.remove_unfinished(inventory.next_number()?).await?;
        }
        result?;

        // Entries that were uploaded in the meantime count toward the next checkpoint.
        self.log_bytes.update(|sum| sum - log_bytes);
        Ok(())
    }

    /// Deletes the chunks of a checkpoint that has not fit into the target. They would otherwise
    /// leave no room for a later checkpoint of a smaller state, and nothing else deletes them.
    async fn remove_unfinished(&self, number: CheckpointNumber) -> Result<(), Error> {
        let (chunks, state) = (self.folder.chunks().await?, self.view().state);
        if self.folder.checkpoints().await?.last() >= Some(&number) {
            return Ok(());
        }
        let is_left = |id: &ChunkId| id.checkpoint == number && state.is_own(id.writer, Index(0));
        match self.folder.remove(chunks.into_iter().filter(is_left)).await {
            // The caller reports that the target is full.
            Err(Error::Forbidden(_)) => Ok(()),
            result => result,
        }
    }

    /// Uploads a snapshot that includes the index `from`, followed by its manifest.
    async fn upload_snapshot(&self, inventory: &Inventory, from: Index) -> Result<(), Error> {
        let (view, reader) = self.open_snapshot(from).await?;
        let number = inventory.next_number()?;
        let earlier = inventory.manifest(number.0.saturating_sub(2));
        let earlier = earlier.filter(|earlier| !self.needs_fresh_chunks(earlier));
        let chunks = self.without_bad_chunks(&inventory.chunks);
        let mut new = NewCheckpoint::new(number, view.snapshot.index, earlier, &chunks);
        if earlier.is_some_and(|earlier| self.is_in_doubt(earlier)) {
            new.earlier_files.clear();
        }
        self.report(|progress| progress.uploading = Some((0, reader.info().bytes)));

        // The member hashes its state while the chunks are being uploaded.
        self.change_needs(|needs| needs.hash_from = Some(new.index));
        let hash = async {
            let (index, hash) =
                self.wait_for(|view| view.hashed.filter(|(index, _)| *index >= new.index)).await;
            // A restore can verify the hash only if the backup contains the entries up to the
            // hashed index.
            self.must_reach.update(|known| known.max(index));
            hash.map(|hash| StateHash { index: index.0, hash })
        };
        let (manifest, hash) = join(self.upload_contents(&new, reader), hash).await;

        let known = inventory.manifests().flat_map(|(_, it)| [&it.past_members, &it.members]);
        let manifest = Manifest {
            past_members: BTreeSet::from_iter(known.flatten().cloned()).into_iter().collect(),
            time_ms: view.time_ms,
            date_ms: view.date_ms,
            revision: view.revision,
            hash,
            writer: self.writer.get(),
            replaces: view.state.current.as_ref().and_then(|current| current.replaces),
            base_time_ms: earlier.map_or(view.time_ms, |earlier| earlier.base_time_ms),
            ..manifest?
        };
        assert!(
            manifest.chunks().all(|chunk| new.may_use(chunk.id())),
            "a checkpoint may use only its own chunks and those of the checkpoint before last"
        );
        self.catalog.borrow_mut().attempted = number;
        self.folder.create(&number, &[&manifest.encode_to_vec()]).await?;
        self.catalog.borrow_mut().highest = number;
        Ok(())
    }

    /// Waits for a snapshot that includes the index `from`, and opens it. Also returns a view of
    /// the member from shortly after the snapshot was taken.
    async fn open_snapshot(&self, from: Index) -> Result<(BackupView, SnapshotReader), Error> {
        loop {
            let view =
                self.wait_for(|view| (view.snapshot.index >= from).then(|| view.clone())).await;
            let error = match self.member.snapshots().open(view.snapshot) {
                Ok(reader) => return Ok((view, reader)),
                Err(error) => error,
            };
            // A newer snapshot may just have replaced this one. If so, try again.
            self.member.sleep(self.settings.poll_ms()).await;
            if self.view().snapshot == view.snapshot {
                return Err(Error::cannot("open the snapshot")(error));
            }
        }
    }

    /// Uploads the contents of a snapshot and its files. Returns a manifest in which only the
    /// fields that come from the snapshot are set.
    async fn upload_contents(
        &self,
        new: &NewCheckpoint<'_>,
        reader: SnapshotReader,
    ) -> Result<Manifest, Error> {
        let unreadable = Error::cannot("read the snapshot");
        let listed = reader.state_files().map_err(&unreadable)?;
        let mut contents = reader.contents().map_err(&unreadable)?;
        let own = contents.take_server_bytes();
        let (_, membership) =
            decode_configuration(&own).map_err(Error::cannot("read the snapshot"))?;

        let state = self.upload_bytes(new, contents, reader.state_bytes()).await?;
        let at = reader.info().id;
        Ok(Manifest {
            index: at.index.0,
            term: at.term.0,
            cluster: reader.cluster().into(),
            members: membership.members.values().map(|member| member.address.clone()).collect(),
            own: self.upload_bytes(new, &own[..], own.len() as u64).await?,
            state,
            files: self.upload_files(new, listed).await?,
            ..Manifest::default()
        })
    }

    /// Uploads the state files that the backup lacks, and returns the file list for the manifest.
    async fn upload_files(
        &self,
        new: &NewCheckpoint<'_>,
        listed: Vec<ListedFile>,
    ) -> Result<Vec<FileRef>, Error> {
        let earlier: BTreeMap<u64, &FileRef> =
            new.earlier_files.iter().map(|file| (file.name, *file)).collect();
        let mut files = Vec::new();
        // The files that must be uploaded, each with its position in `files`.
        let mut lacking = Vec::new();
        for chosen in choose_reused(&listed, &new.earlier_files, self.settings.chunk_bytes) {
            let file_ref = match chosen {
                ChosenFile::Own(at, span) => {
                    FileRef { span: Some(span.into()), ..new.earlier_files[at].clone() }
                }
                ChosenFile::Offered(at) => {
                    let ListedFile { file, span, label } = listed[at].clone();
                    let name = file.name();
                    let chunks = match earlier.get(&name) {
                        Some(same) => same.chunks.clone(),
                        None => {
                            lacking.push((files.len(), file));
                            Vec::new()
                        }
                    };
                    FileRef { name, span: span.map(Into::into), label, chunks }
                }
            };
            files.push(file_ref);
        }
        // Drop the files that are not needed, because a handle keeps a file from being removed.
        drop(listed);

        let bytes: u64 = lacking.iter().map(|(_, file)| file.bytes()).sum();
        self.report(|it| it.uploading = it.uploading.map(|(done, _)| (done, done + bytes)));
        for (at, file) in lacking {
            files[at].chunks = self.upload_bytes(new, file.reader(), file.bytes()).await?;
        }
        Ok(files)
    }

    /// Reads the next `bytes` bytes from `from`, and uploads them as chunks.
    async fn upload_bytes(
        &self,
        new: &NewCheckpoint<'_>,
        mut from: impl Read,
        mut bytes: u64,
    ) -> Result<Vec<ChunkRef>, Error> {
        let read = iter::from_fn(|| {
            let length = bytes.min(self.settings.chunk_bytes);
            if length == 0 {
                return None;
            }
            bytes -= length;
            let mut chunk = vec![0; length as usize];
            Some(from.read_exact(&mut chunk).map(|()| chunk))
        });
        let chunks = stream::iter(read).map_err(Error::cannot("read the snapshot"));
        let uploads = chunks.map_ok(|chunk| self.upload_chunk(new, chunk));
        uploads.try_buffered(UPLOADS).try_collect().await
    }

    /// Uploads one chunk, unless a usable chunk with the same hash already exists.
    async fn upload_chunk(
        &self,
        new: &NewCheckpoint<'_>,
        chunk: Vec<u8>,
    ) -> Result<ChunkRef, Error> {
        let view = self.view();
        if view.lacks_space && view.snapshot.index > new.index {
            let why = "canceled the checkpoint upload because the disk is nearly full and the \
                       snapshot's space must be freed";
            return Err(Error::Local(why.into()));
        }

        let hash = ChunkId::hash_of(&chunk);
        let id = match new.usable.get(&hash).copied() {
            Some(id) => {
                // Yield, so that a long run of reused chunks does not delay the upload of log
                // entries.
                self.member.sleep(0).await;
                id
            }
            None => {
                let id = ChunkId { checkpoint: new.number, hash, writer: self.writer.get() };
                self.folder.create(&id, &[&chunk]).await?;
                id
            }
        };
        let length = chunk.len() as u64;
        self.report(|it| it.uploading = it.uploading.map(|(done, total)| (done + length, total)));
        Ok(ChunkRef::new(id, chunk.len()))
    }
}
