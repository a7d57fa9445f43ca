//! Reads and writes the objects of a backup target, using the crate `object_store`.
//!
//! No call may hang silently, but a large call over a slow link may take minutes. Calls therefore
//! have no overall timeout. Each call signals its progress through a [`Pulse`], and is abandoned
//! when the progress stops.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, GetResultPayload, ObjectStore, ObjectStoreExt, PutMode,
    RetryConfig,
};
use raftwright_backup::{Error, Target, is_intact};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::credentials::{CredentialsFile, variable};
use super::downloads::Downloads;
use super::fault::{Cause, Fault};
use super::listing::{CheckListings, Wanted, list_directory};
use super::packing::{OBJECT_BYTES_MAX, pack, too_large, unpack};
use super::{BackupTarget, Location};
use crate::log_context::LogContext;
use crate::observe::{Observed, add, count};
use crate::threads::DetachedRuntime;
use crate::{Failure, block_on};

/// A call is abandoned after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// A download has made progress when another piece of this size has arrived. A connection that only
/// trickles counts as stalled.
const PROGRESS_BYTES: usize = 16 << 10;

/// The progress of an upload is invisible, so its timeout is extended by the time that its bytes
/// take at one of these rates, in bytes/s. The slow rate applies after an upload has timed out or
/// was slow. A target that hangs is thus reported promptly, and a slow link still works.
const FAST_UPLOAD_RATE: usize = 2 << 20;
const SLOW_UPLOAD_RATE: usize = 32 << 10;

/// Number of objects to delete with one request, which must finish within [`STALL_TIMEOUT`].
const DELETE_BATCH: usize = 250;

/// An open backup target. Each call runs as a task on a tokio runtime, so that I/O continues while
/// the caller does other work.
#[derive(Clone)]
pub(crate) struct Objects {
    target: Arc<BackupTarget>,
    store: Arc<dyn ObjectStore>,
    /// The path of the target in `store`.
    prefix: Path,
    runtime: Handle,
    pub(crate) counts: Arc<Counts>,
    /// The statistics of the node that writes the backup, including the path and size of its data
    /// directory. `None` if the backup is only read. The uploader has its own retry loop and must
    /// report failures promptly, so only the calls of a reader are retried here.
    pub(crate) writer: Option<Arc<Observed>>,
    /// The objects that a restore has already downloaded.
    pub(super) downloads: Option<Arc<Downloads>>,
    /// Whether [`SLOW_UPLOAD_RATE`] applies.
    is_slow: Arc<AtomicBool>,
}

/// Counts a node's calls and uploads to its backup target.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) calls: AtomicU64,
    pub(crate) uploaded_bytes: AtomicU64,
}

/// The signal with which a call shows that it is making progress.
#[derive(Clone, Default)]
pub(super) struct Pulse(Arc<Notify>);

impl Pulse {
    pub(super) fn beat(&self) {
        self.0.notify_one();
    }

    /// Returns once there has been no beat for `limit`.
    async fn stopped(&self, limit: Duration) {
        while timeout(limit, self.0.notified()).await.is_ok() {}
    }
}

/// Creates an S3 client for a bucket, configured from the environment. This does not open a
/// connection yet.
pub(super) fn connect_to_s3(bucket: &str) -> object_store::Result<AmazonS3> {
    // These retries hide single failed requests. Longer outages are the caller's concern.
    let backoff = BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() };
    let retry = RetryConfig { backoff, max_retries: 5, retry_timeout: STALL_TIMEOUT / 3 };
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_retry(retry)
        .with_http_connector(CheckListings)
        // The client's default of 30 s would end slow requests that are making progress.
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), "1h");

    // Allow plain HTTP if the endpoint starts with `http://`, without requiring a second
    // environment variable.
    let endpoints = [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint];
    let mut endpoints = endpoints.iter().filter_map(|key| builder.get_config_value(key));
    if endpoints.any(|url| url.starts_with("http://")) {
        builder = builder.with_allow_http(true);
    }
    // A bucket with Object Lock rejects uploads without a checksum. SHA-256 costs nothing, because
    // the request's signature needs it too.
    let is_unwanted = variable("AWS_REQUEST_CHECKSUM_CALCULATION")
        .is_some_and(|when| when.eq_ignore_ascii_case("when_required"));
    if !is_unwanted && builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_none() {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    if let Some(file) = CredentialsFile::from_environment() {
        builder = builder.with_credentials(Arc::new(file));
    }
    builder.build()
}

impl Objects {
    pub(crate) fn open(target: &BackupTarget, runtime: &Handle) -> io::Result<Self> {
        let (store, prefix): (Arc<dyn ObjectStore>, _) = match &target.location {
            Location::S3 { bucket, prefix } => (Arc::new(connect_to_s3(bucket)?), prefix.clone()),
            // The directory need not exist yet.
            Location::Directory(dir) => {
                let path =
                    Path::from_absolute_path(dir.without_dots()).map_err(io::Error::other)?;
                (Arc::new(LocalFileSystem::new().with_fsync(true)), path)
            }
        };
        Ok(Self {
            target: Arc::new(target.clone()),
            store,
            prefix,
            runtime: runtime.clone(),
            counts: Arc::default(),
            writer: None,
            downloads: None,
            is_slow: Arc::default(),
        })
    }

    /// Opens the target and runs `work` on the current thread. The calls to the target run on
    /// background threads.
    pub(super) fn use_blocking<T>(
        target: &BackupTarget,
        work: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<T, Failure> {
        let runtime =
            DetachedRuntime::with_log_context().map_err(Failure::cannot("start a runtime"))?;
        let objects = Self::open(target, runtime.get().handle());
        let objects = objects.map_err(Failure::cannot("open the backup"))?;
        thread::scope(|scope| {
            let (_running, ended) = oneshot::channel::<()>();
            let calls = thread::Builder::new().name("raft-download".into());
            let (context, runtime) = (LogContext::current(), runtime.get());
            let started = calls.spawn_scoped(scope, move || {
                let _entered = context.enter();
                runtime.block_on(ended)
            });
            started.map_err(Failure::cannot("start a thread"))?;
            Ok(block_on(work(&objects)))
        })
    }

    /// Returns the same target, but reads consult and fill `downloads`.
    pub(super) fn with_downloads(&self, downloads: Option<Arc<Downloads>>) -> Self {
        Self { downloads, ..self.clone() }
    }

    /// Returns `true` if the target is a directory that does not exist.
    pub(super) async fn is_absent(&self) -> Result<bool, Error> {
        let Location::Directory(dir) = &self.target.location else { return Ok(false) };
        let look = |_, _| {
            let path = dir.path.clone();
            async {
                match spawn_blocking(move || path.read_dir()).await? {
                    Ok(_) => Ok(false),
                    Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(true),
                    Err(error) => Err(error.into()),
                }
            }
        };
        self.call(STALL_TIMEOUT, look).await.map_err(|fault| self.failure(&fault))
    }

    fn path_of(&self, name: &str) -> Path {
        name.split_terminator('/').fold(self.prefix.clone(), Path::join)
    }

    /// Makes a call, and retries it if the caller is a reader.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, Fault>> + Send + 'static>(
        &self,
        mut limit: Duration,
        call: impl Fn(Self, Pulse) -> F,
    ) -> Result<T, Fault> {
        let (retry_policy, started) = (&self.target.retry_policy, Instant::now());
        let mut retries = 0;
        loop {
            let fault = match self.attempt(limit, &call).await {
                Ok(result) => {
                    retry_policy.note_success();
                    return Ok(result);
                }
                Err(fault) if self.writer.is_some() => return Err(fault),
                Err(fault) => fault,
            };
            if fault.cause == Cause::Stalled {
                // The target may be merely slow to respond.
                limit = (limit + STALL_TIMEOUT / 3).min(4 * STALL_TIMEOUT);
            }
            let pause =
                retry_policy.pause_after(fault, &self.target, started.elapsed(), retries)?;
            self.runtime.spawn(async move { sleep(pause).await }).await?;
            retries += 1;
        }
    }

    /// Runs a call as a task, until it finishes or makes no progress for `limit`. The task
    /// continues if the returned future is dropped.
    async fn attempt<T: Send + 'static, F: Future<Output = Result<T, Fault>> + Send + 'static>(
        &self,
        limit: Duration,
        call: &impl Fn(Self, Pulse) -> F,
    ) -> Result<T, Fault> {
        count(&self.counts.calls);
        let pulse = Pulse::default();
        let (call, target) = (call(self.clone(), pulse.clone()), Arc::clone(&self.target));
        let run = async move {
            let Location::Directory(dir) = &target.location else { return call.await };
            // A file system call cannot be canceled. It gets a task of its own, which holds the
            // permit until the call has really ended.
            let permit = Arc::clone(&dir.calls).acquire_owned().await;
            let uncancelable = async move {
                let _permit = permit;
                call.await
            };
            tokio::spawn(uncancelable).await?
        };
        let watched = async move {
            tokio::select! {
                biased;
                result = run => result,
                () = pulse.stopped(limit) => {
                    let text = format!("the target did not respond within {} s", limit.as_secs());
                    Err(Fault::new(Cause::Stalled, text))
                }
            }
        };
        self.runtime.spawn(watched).await?
    }

    /// Runs CPU-heavy work or local I/O. A restore spreads it over many threads, to finish sooner.
    ///
    /// A server runs it on its backup thread, which takes milliseconds per chunk. That saves memory,
    /// because the allocator keeps freed buffers for each thread that has used them.
    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        if self.writer.is_some() {
            return work(self);
        }
        let objects = self.clone();
        let done = self.runtime.spawn_blocking(move || work(&objects)).await;
        done.unwrap_or_else(|error| Err(Error::Local(error.to_string())))
    }

    fn failure(&self, fault: &Fault) -> Error {
        let mut text = format!("{}: {}", self.target, fault.text);
        if matches!(self.target.location, Location::S3 { .. })
            && variable("AWS_ACCESS_KEY_ID").is_none()
            && CredentialsFile::from_environment().is_none()
        {
            text += " (neither AWS_ACCESS_KEY_ID nor AWS_SHARED_CREDENTIALS_FILE is set, so the \
                     credentials come from the role of this machine or pod)";
        }
        if fault.cause == Cause::Full { Error::Full(text) } else { Error::Target(text) }
    }

    async fn upload(self, name: String, packed: Bytes, pulse: Pulse) -> Result<(), Fault> {
        let (path, length) = (self.path_of(&name), packed.len() as u64);
        // The space stays reserved until the upload has ended.
        let _reservation = match (self.target.location.clone(), self.writer.clone()) {
            (Location::Directory(dir), Some(node)) => {
                Some(spawn_blocking(move || dir.reserve(&name, length, &node, &pulse)).await??)
            }
            _ => None,
        };
        match self.store.put_opts(&path, packed.into(), PutMode::Create.into()).await {
            Ok(_) => add(&self.counts.uploaded_bytes, length),
            // S3 also returns this error while a concurrent upload of the same name is in
            // progress. That upload may still fail, so check that the object exists.
            Err(object_store::Error::AlreadyExists { .. }) => {
                self.store.head(&path).await?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    async fn download(self, path: Path, pulse: Pulse) -> Result<Vec<u8>, Fault> {
        let response = self.store.get(&path).await?;
        pulse.beat();
        let size = response.meta.size;
        if size > OBJECT_BYTES_MAX as u64 {
            return Err(Fault::new(Cause::Unreadable, too_large()));
        }
        let mut packed = Vec::with_capacity(size as usize);
        match response.payload {
            GetResultPayload::File(file, _) => {
                let read = move || {
                    let mut file = file.take(size);
                    while file.by_ref().take(1 << 20).read_to_end(&mut packed)? > 0 {
                        pulse.beat();
                    }
                    Ok(packed)
                };
                spawn_blocking(read).await?.map_err(|error: io::Error| {
                    // The file could be opened, so this error is most likely a bad sector.
                    let is_bad = error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error());
                    if is_bad { Fault::new(Cause::Unreadable, error) } else { error.into() }
                })
            }
            GetResultPayload::Stream(mut pieces) => {
                while let Some(piece) = pieces.next().await {
                    let before = packed.len();
                    packed.extend_from_slice(&piece?);
                    if packed.len() > OBJECT_BYTES_MAX {
                        return Err(Fault::new(Cause::Unreadable, too_large()));
                    }
                    if packed.len() / PROGRESS_BYTES > before / PROGRESS_BYTES {
                        pulse.beat();
                    }
                }
                Ok(packed)
            }
        }
    }

    /// Downloads an object. If the target keeps refusing this object but serves another, the object
    /// is unreadable, so that its spare is used and the leader replaces it.
    async fn download_or_blame(&self, name: &str) -> Result<Vec<u8>, Fault> {
        let is_rejection = |fault: &Fault| matches!(fault.cause, Cause::Denied | Cause::Internal);
        let download = |objects: Self, pulse| objects.download(self.path_of(name), pulse);
        let fault = match self.call(STALL_TIMEOUT, download).await {
            Err(fault) if is_rejection(&fault) => fault,
            result => return result,
        };
        let id = name.split('/').next().unwrap_or_default();
        let probe = self.path_of(&format!("{id}/probe"));
        let download_probe = |objects: Self, pulse| objects.download(probe.clone(), pulse);
        if self.attempt(STALL_TIMEOUT, &download_probe).await.is_err() {
            return Err(fault);
        }
        // The target may have recovered in the meantime.
        match self.attempt(STALL_TIMEOUT, &download).await {
            Err(again) if is_rejection(&again) => Err(Fault::new(Cause::Unreadable, again.text)),
            result => result,
        }
    }

    async fn list_names(
        &self,
        folder: &str,
        after: &str,
        wanted: Wanted,
    ) -> Result<Vec<String>, Error> {
        let list = |objects: Self, pulse: Pulse| {
            let (folder, after) = (folder.to_owned(), after.to_owned());
            async move {
                if let Location::Directory(dir) = &objects.target.location {
                    let dir = dir.path.join(folder);
                    let list = move || list_directory(&dir, &after, wanted, &pulse);
                    return Ok(spawn_blocking(list).await??);
                }
                let folder = objects.path_of(&folder);
                if wanted == Wanted::Folders {
                    let listed = objects.store.list_with_delimiter(Some(&folder)).await?;
                    let folders = listed.common_prefixes.iter().filter_map(Path::filename);
                    return Ok(folders.map(str::to_owned).collect());
                }
                let mut listing = match &*after {
                    "" => objects.store.list(Some(&folder)),
                    _ => objects.store.list_with_offset(Some(&folder), &folder.clone().join(after)),
                };
                let (start, mut names) = (format!("{folder}/"), Vec::new());
                while let Some(object) = listing.next().await {
                    pulse.beat();
                    names.extend(object?.location.as_ref().strip_prefix(&start).map(str::to_owned));
                }
                Ok(names)
            }
        };
        self.call(STALL_TIMEOUT, list).await.map_err(|fault| self.failure(&fault))
    }

    /// Returns an object from the downloads of an earlier restore, if it is there and intact.
    fn read_downloaded(&self, name: &str) -> Option<Bytes> {
        let downloads = self.downloads.as_ref()?;
        // A copy that is incomplete or corrupt is downloaded again.
        let plain = unpack(name, &downloads.read(name)?, self.target.key.as_ref()).ok()?;
        downloads.note_read(plain.len() as u64);
        is_intact(name, &plain).then_some(plain)
    }

    fn unpack_download(&self, name: &str, packed: &[u8]) -> Result<Bytes, Error> {
        let plain = unpack(name, packed, self.target.key.as_ref())?;
        // A manifest is not kept, because its name is reused if the target loses its objects.
        if let Some(downloads) = self.downloads.as_ref().filter(|_| !name.contains("/checkpoints/"))
        {
            downloads.note_read(plain.len() as u64);
            downloads.store(name, packed);
        }
        Ok(plain)
    }

    /// Deletes as many of the objects as the target allows.
    async fn delete(self, paths: Vec<Path>, pulse: Pulse) -> Result<(), Fault> {
        let mut rejection = None;
        for batch in paths.chunks(DELETE_BATCH).map(<[Path]>::to_vec).collect::<Vec<_>>() {
            let mut results = self.store.delete_stream(stream::iter(batch).map(Ok).boxed());
            let mut has_deleted = false;
            while let Some(result) = results.next().await {
                pulse.beat();
                match result.map_err(Fault::from) {
                    Ok(_) | Err(Fault { cause: Cause::Absent, .. }) => has_deleted = true,
                    Err(fault) if fault.cause == Cause::Denied => rejection = Some(fault),
                    Err(fault) => return Err(fault),
                }
            }
            if !has_deleted {
                break;
            }
        }
        rejection.map_or(Ok(()), Err)
    }
}

impl Target for Objects {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let own_name = name.to_owned();
        let packed = self.compute(move |objects| {
            pack(&bytes, objects.target.key.as_ref())
                .map_err(|error| Error::Local(format!("cannot write {own_name}: {error}")))
        });
        let packed = Bytes::from(packed.await?);

        let is_slow = self.is_slow.load(Ordering::Relaxed);
        let rate = if is_slow { SLOW_UPLOAD_RATE } else { FAST_UPLOAD_RATE };
        let limit = STALL_TIMEOUT + Duration::from_secs((packed.len() / rate) as u64);
        let started = Instant::now();
        let upload = |objects: Self, pulse| objects.upload(name.into(), packed.clone(), pulse);
        let result = self.call(limit, upload).await;
        let took_long = started.elapsed() > STALL_TIMEOUT / 2;
        // Only a large upload can show that the link is fast.
        if took_long || (result.is_ok() && packed.len() >= FAST_UPLOAD_RATE / 2) {
            self.is_slow.store(took_long, Ordering::Relaxed);
        }
        result.map_err(|fault| self.failure(&fault))
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        if self.downloads.is_some() {
            let name = name.to_owned();
            if let Some(plain) = self.compute(move |it| Ok(it.read_downloaded(&name))).await? {
                return Ok(plain);
            }
        }
        let downloaded = self.download_or_blame(name).await;
        let name = name.to_owned();
        match downloaded {
            Ok(packed) => self.compute(move |it| it.unpack_download(&name, &packed)).await,
            Err(Fault { cause: Cause::Absent, .. }) => Err(Error::Missing(name)),
            Err(Fault { cause: Cause::Unreadable, text })
                if text.contains("InvalidObjectState") =>
            {
                let why = "it is in an archive storage class, from which it cannot be read".into();
                Err(Error::Corrupt { name, why })
            }
            Err(Fault { cause: Cause::Unreadable, text }) => {
                Err(Error::Corrupt { name, why: text })
            }
            Err(fault) => Err(self.failure(&fault)),
        }
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        self.list_names(folder, after, Wanted::Objects).await
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.list_names("", "", Wanted::Folders).await
    }

    async fn remove(&self, names: Vec<String>) -> Result<(), Error> {
        let paths = || names.iter().map(|name| self.path_of(name)).collect();
        let result = self.call(STALL_TIMEOUT, |it: Self, pulse| it.delete(paths(), pulse)).await;
        if let Location::Directory(dir) = &self.target.location {
            dir.forget_size();
        }
        result.map_err(|fault| match fault.cause {
            Cause::Denied => Error::Forbidden(format!("{}: {}", self.target, fault.text)),
            _ => self.failure(&fault),
        })
    }
}
