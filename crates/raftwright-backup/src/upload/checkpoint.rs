//! Uploads a snapshot as a checkpoint: first the chunks that the target lacks, then the manifest.
//!
//! **Invariant:** checkpoint n + 1 has only chunks of checkpoint n, and chunks that were uploaded under its own number.
//! Only one leader can create its manifest. So a chunk that a checkpoint has dropped is never needed by a later one, and
//! any leader may remove it at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::iter;

use futures_util::future::join;
use futures_util::stream::{self, TryStreamExt};
use prost::Message;
use raftwright_core::Index;
use raftwright_log::{ChosenFile, ListedFile, SnapshotReader};
use raftwright_server::replica::{BackupView, decode_configuration};

use super::audit::Inventory;
use super::reuse::choose_reused;
use super::{Leader, Upload};
use crate::names::{CheckpointNumber, ChunkId};
use crate::objects::{ChunkRef, FileRef, Manifest, StateHash};
use crate::{Error, Target};

/// Number of chunks that are uploaded at once.
const UPLOADS: usize = 4;

/// A checkpoint that is being uploaded.
struct NewCheckpoint<'a> {
    number: CheckpointNumber,
    /// Last entry of its snapshot.
    index: Index,
    /// The chunks that it may use without an upload, by their hashes.
    usable: BTreeMap<u128, ChunkId>,
    /// The files of the checkpoint before it, as far as the target has them.
    earlier_files: Vec<&'a FileRef>,
}

impl<'a> NewCheckpoint<'a> {
    fn after(inventory: &'a Inventory, index: Index) -> Self {
        let number = inventory.checkpoints.last().map_or(1, |last| last.0.saturating_add(1));
        let number = CheckpointNumber(number);
        let earlier = inventory.newest_manifest();
        let inherited: BTreeSet<ChunkId> =
            earlier.iter().flat_map(|it| it.chunks()).map(ChunkRef::id).collect();
        // Those with the new number are of an attempt that was interrupted.
        let is_usable = |id: &&ChunkId| id.checkpoint == number || inherited.contains(id);
        let usable = inventory.chunks.iter().filter(is_usable).map(|id| (id.hash, *id)).collect();
        let is_whole =
            |file: &&FileRef| file.chunks.iter().all(|it| inventory.chunks.contains(&it.id()));
        let earlier_files = earlier.iter().flat_map(|it| &it.files).filter(is_whole).collect();
        Self { number, index, usable, earlier_files }
    }
}

impl<L: Leader, T: Target> Upload<'_, L, T> {
    /// Adds a checkpoint of the present state, unless another leader adds one first.
    pub(super) async fn upload_checkpoint(&self, inventory: &Inventory) -> Result<(), Error> {
        let from = self.view().applied;
        if inventory.newest_manifest().is_some_and(|newest| newest.last_index() > from) {
            return Err(Error::Local("another leader writes this backup".into()));
        }
        // A snapshot and a hash would be wasted on a target that takes no entries.
        if let Some(error) = &self.progress.borrow().entries_error {
            return Err(error.clone());
        }
        let log_bytes = self.log_bytes.get();
        self.change_needs(|needs| needs.snapshot_from = Some(from));
        let result = self.upload_snapshot(inventory, from).await;
        self.change_needs(|needs| (needs.snapshot_from, needs.hash_from) = (None, None));
        self.report(|progress| progress.uploading = None);
        result.inspect(|()| self.log_bytes.update(|sum| sum - log_bytes))
    }

    async fn upload_snapshot(&self, inventory: &Inventory, from: Index) -> Result<(), Error> {
        let (view, reader) = self.open_snapshot(from).await?;
        let mut new = NewCheckpoint::after(inventory, view.snapshot.index);
        if inventory.newest_manifest().is_some_and(|it| self.is_in_doubt(it.last_index())) {
            new.earlier_files.clear();
        }
        self.report(|progress| progress.uploading = Some((0, reader.info().bytes)));
        self.change_needs(|needs| needs.hash_from = Some(new.index));
        let hash = async {
            let (index, hash) =
                self.until(|view| view.hashed.filter(|(index, _)| *index >= new.index)).await;
            // A restore can compare the hash only if it gets that far.
            self.must_reach.update(|wanted| if index > new.index { index } else { wanted });
            hash.map(|hash| StateHash { index: index.0, hash })
        };
        let (manifest, hash) = join(self.upload_contents(&new, reader), hash).await;

        let manifest = Manifest {
            time_ms: view.time_ms,
            date_ms: view.date_ms,
            revision: view.revision,
            hash,
            ..manifest?
        };
        self.folder.create(&new.number, &[&manifest.encode_to_vec()]).await
    }

    /// Opens a snapshot that has this entry. Also returns a view from soon after it.
    async fn open_snapshot(&self, from: Index) -> Result<(BackupView, SnapshotReader), Error> {
        loop {
            let view = self.until(|view| (view.snapshot.index >= from).then_some(view)).await;
            let error = match self.leader.snapshots().open(view.snapshot) {
                Ok(reader) => return Ok((view, reader)),
                Err(error) => error,
            };
            // A newer snapshot may have replaced it just now.
            self.leader.sleep(self.settings.poll_ms()).await;
            if self.view().snapshot == view.snapshot {
                return Err(Error::cannot("open the snapshot")(error));
            }
        }
    }

    /// Returns the manifest, as far as it follows from the snapshot.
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

    async fn upload_files(
        &self,
        new: &NewCheckpoint<'_>,
        listed: Vec<ListedFile>,
    ) -> Result<Vec<FileRef>, Error> {
        let earlier: BTreeMap<u64, &FileRef> =
            new.earlier_files.iter().map(|file| (file.name, *file)).collect();
        let mut files = Vec::new();
        // The files that the target lacks, with their places in the list.
        let mut lacking = Vec::new();
        for chosen in choose_reused(&listed, &new.earlier_files, self.settings.chunk_bytes) {
            files.push(match chosen {
                ChosenFile::Own(at, span) => {
                    FileRef { span: Some(span.into()), ..new.earlier_files[at].clone() }
                }
                ChosenFile::Offered(at) => {
                    let ListedFile { file, span, label } = listed[at].clone();
                    let name = file.name();
                    let chunks = earlier.get(&name).map(|same| same.chunks.clone());
                    lacking.extend(chunks.is_none().then_some((files.len(), file)));
                    FileRef {
                        name,
                        span: span.map(Into::into),
                        label,
                        chunks: chunks.unwrap_or_default(),
                    }
                }
            });
        }
        // Each open file takes a descriptor, and keeps its space on the disk.
        drop(listed);

        let bytes: u64 = lacking.iter().map(|(_, file)| file.bytes()).sum();
        self.report(|it| it.uploading = it.uploading.map(|(done, _)| (done, done + bytes)));
        for (at, file) in lacking {
            files[at].chunks = self.upload_bytes(new, file.reader(), file.bytes()).await?;
        }
        Ok(files)
    }

    /// Uploads the next `bytes` bytes of a reader as chunks.
    async fn upload_bytes(
        &self,
        new: &NewCheckpoint<'_>,
        mut from: impl Read,
        mut bytes: u64,
    ) -> Result<Vec<ChunkRef>, Error> {
        let read = iter::from_fn(|| {
            let length = bytes.min(self.settings.chunk_bytes);
            bytes -= length;
            let mut chunk = vec![0; length as usize];
            (length > 0).then(|| from.read_exact(&mut chunk).map(|()| chunk))
        });
        let chunks = stream::iter(read).map_err(Error::cannot("read the snapshot"));
        let uploads = chunks.map_ok(|chunk| self.upload_chunk(new, chunk));
        uploads.try_buffered(UPLOADS).try_collect().await
    }

    async fn upload_chunk(
        &self,
        new: &NewCheckpoint<'_>,
        chunk: Vec<u8>,
    ) -> Result<ChunkRef, Error> {
        let view = self.view();
        if view.lacks_space && view.snapshot.index > new.index {
            let why = "the disk is nearly full, and needs the space of the snapshot that is being uploaded";
            return Err(Error::Local(why.into()));
        }
        let hash = ChunkId::hash_of(&chunk);
        let id = new.usable.get(&hash).copied();
        let id = match id {
            Some(id) => {
                // The entries must not wait while many chunks are only read.
                self.leader.sleep(0).await;
                id
            }
            None => {
                let id = ChunkId { checkpoint: new.number, hash };
                self.folder.create(&id, &[&chunk]).await?;
                id
            }
        };
        let length = chunk.len() as u64;
        self.report(|it| it.uploading = it.uploading.map(|(done, total)| (done + length, total)));
        Ok(ChunkRef::new(id, chunk.len()))
    }
}
