//! Reads and writes the objects of a backup target, using the crate `object_store`.
//!
//! Each object is compressed with zstd, and then encrypted if the target has a key.

use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, fs, iter, thread};

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientConfigKey, ObjectStore, ObjectStoreExt, PutMode, RetryConfig,
};
use raftwright_backup::{Error, Target};
use raftwright_log::disk_budget::Volume;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::key::{BackupKey, DecryptError, ENCRYPTED_MAGIC, OLD_ENCRYPTED_MAGIC};
use super::{BackupTarget, Location};
use crate::observe::{Observed, add, count};
use crate::threads::{DetachedRuntime, lock};
use crate::{Failure, block_on};

/// The fastest standard zstd level. Higher levels gain little on keys and values, and take CPU time
/// away from the server.
const ZSTD_LEVEL: i32 = 1;

/// The first bytes of an unencrypted object, which is a zstd frame (RFC 8878).
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Maximum size of a decompressed object. A larger object is corrupt, and must not be allowed to
/// exhaust memory.
const OBJECT_BYTES_MAX: u64 = 1 << 30;

/// The base timeout for an upload. One second is added for every [`UPLOAD_BYTES_PER_SECOND`] bytes.
///
/// This way, a dead connection delays a small upload of log entries only briefly, while a large
/// checkpoint chunk can still complete over a slow link.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(15);
const UPLOAD_BYTES_PER_SECOND: u64 = 32 << 10;

/// Timeout for every other S3 call. One call may consist of many HTTP requests.
const CALL_TIMEOUT: Duration = Duration::from_secs(600);

/// If the backup shares a volume with the data directory, it must leave room for the data to grow.
/// Uploads fail if the free space is less than this multiple of the data directory's size, or less
/// than the backup's own size.
const FREE_FACTOR: u64 = 2;

/// How often to recompute the size of a backup that shares a volume with the data directory.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);

/// An open backup target. Each call runs as a task on a tokio runtime, so that I/O continues while
/// the caller does other work.
#[derive(Clone)]
pub(crate) struct Objects {
    target: BackupTarget,
    store: Arc<dyn ObjectStore>,
    /// The path of the target in `store`.
    prefix: Path,
    runtime: Handle,
    pub(crate) counts: Arc<Counts>,
    /// The statistics of the node that writes the backup, including the path and size of its data
    /// directory. `None` if the backup is only read.
    pub(crate) writer: Option<Arc<Observed>>,
    /// If the backup shares a volume with the data directory, the time when its size was last
    /// measured, and that size plus all bytes written since.
    size: Arc<Mutex<Option<(Instant, u64)>>>,
}

/// Counts a node's calls and uploads to its backup target.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) calls: AtomicU64,
    pub(crate) uploaded_bytes: AtomicU64,
}

/// Creates an S3 client for a bucket, configured from the environment. This does not open a
/// connection yet.
pub(super) fn connect_to_s3(bucket: &str) -> object_store::Result<AmazonS3> {
    let builder = AmazonS3Builder::from_env();
    // Allow plain HTTP if the endpoint starts with `http://`, without requiring a second
    // environment variable.
    let endpoints = [AmazonS3ConfigKey::Endpoint, AmazonS3ConfigKey::S3Endpoint];
    let mut endpoints = endpoints.iter().filter_map(|key| builder.get_config_value(key));
    let is_plain = endpoints.any(|url| url.starts_with("http://"));
    // Keep the retries short. The uploader has its own retry loop and should report failures
    // promptly, but a restore still has to survive a brief outage.
    let backoff = BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() };
    let retry = RetryConfig { backoff, max_retries: 5, retry_timeout: UPLOAD_TIMEOUT };
    let call_timeout = format!("{}s", CALL_TIMEOUT.as_secs());
    let builder = builder
        .with_bucket_name(bucket)
        .with_retry(retry)
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), call_timeout);
    let builder = if is_plain { builder.with_allow_http(true) } else { builder };
    builder.build()
}

impl Objects {
    pub(crate) fn open(target: &BackupTarget, runtime: &Handle) -> io::Result<Self> {
        let (store, prefix): (Arc<dyn ObjectStore>, _) = match &target.location {
            Location::S3 { bucket, prefix } => (Arc::new(connect_to_s3(bucket)?), prefix.clone()),
            // The directory need not exist yet.
            Location::Directory(dir) => {
                let path = Path::from_absolute_path(without_dots(dir)).map_err(io::Error::other)?;
                (Arc::new(LocalFileSystem::new().with_fsync(true)), path)
            }
        };
        let (target, runtime) = (target.clone(), runtime.clone());
        Ok(Self {
            target,
            store,
            prefix,
            runtime,
            counts: Arc::default(),
            writer: None,
            size: Arc::default(),
        })
    }

    /// Opens the target and runs `work` on the current thread. The calls to the target run on
    /// background threads.
    pub(super) fn use_blocking<T>(
        target: &BackupTarget,
        work: impl AsyncFnOnce(&Self) -> T,
    ) -> Result<T, Failure> {
        let runtime = DetachedRuntime::new().map_err(Failure::cannot("start a runtime"))?;
        let objects = Self::open(target, runtime.get().handle());
        let objects = objects.map_err(Failure::cannot("open the backup"))?;
        thread::scope(|scope| {
            let (_running, ended) = oneshot::channel::<()>();
            let calls = thread::Builder::new().name("raft-download".into());
            let started = calls.spawn_scoped(scope, || runtime.get().block_on(ended));
            started.map_err(Failure::cannot("start a thread"))?;
            Ok(block_on(work(&objects)))
        })
    }

    fn path_of(&self, name: &str) -> Path {
        name.split('/').fold(self.prefix.clone(), Path::join)
    }

    /// Runs a call to the target as a task. If the returned future is dropped, the task continues
    /// until it finishes or times out.
    async fn call<T: Send + 'static, F: Future<Output = Result<T, Error>> + Send + 'static>(
        &self,
        limit: Duration,
        call: impl FnOnce(Self) -> F,
    ) -> Result<T, Error> {
        count(&self.counts.calls);
        let call = call(self.clone());
        // Calls to a directory have no timeout. A file system call cannot be canceled, so every
        // retry would leak another blocked thread.
        let is_directory = matches!(self.target.location, Location::Directory(_));
        let limit = if is_directory { Duration::MAX } else { limit };
        let timed_out = format!("{} did not respond within {} s", self.target, limit.as_secs());
        match self.runtime.spawn(async move { timeout(limit, call).await }).await {
            Ok(result) => result.unwrap_or(Err(Error::Target(timed_out))),
            Err(error) => Err(Error::Local(error.to_string())),
        }
    }

    /// Converts an error from the target into an [`Error`] whose message includes the whole chain
    /// of causes.
    fn failure(&self, error: &(dyn std::error::Error + 'static)) -> Error {
        let mut text = format!("{}: {error}", self.target);
        for cause in
            iter::successors(error.source(), |error| error.source()).map(ToString::to_string)
        {
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        let mut text = without_details(&text);
        if matches!(self.target.location, Location::S3 { .. })
            && env::var_os("AWS_ACCESS_KEY_ID").is_none()
        {
            text += " (AWS_ACCESS_KEY_ID is not set, so the credentials come from the role of \
                     this machine or pod)";
        }
        Error::Target(text)
    }

    /// If the target is a directory, creates the backup's subdirectory for the object `name`,
    /// accessible only to the current user.
    ///
    /// Fails if the backup shares a volume with the data directory and too little space is left.
    /// See [`FREE_FACTOR`].
    fn prepare_directory(&self, name: &str, bytes: u64) -> io::Result<()> {
        let Location::Directory(dir) = &self.target.location else { return Ok(()) };
        let folder = dir.join(name.split('/').next().unwrap_or_default());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
        let Some(node) = &self.writer else { return Ok(()) };
        if folder.metadata()?.dev() != node.dir.metadata()?.dev() {
            return Ok(());
        }

        let mut size = lock(&self.size);
        let known = size.take().filter(|(counted, _)| counted.elapsed() < RECOUNT_INTERVAL);
        let (_, taken) = size.insert(match known {
            Some(known) => known,
            None => (Instant::now(), bytes_below(&folder)?),
        });
        let needed = (FREE_FACTOR * node.disk_used.load(Ordering::Relaxed)).max(*taken);
        if Volume::of(&folder).free.as_limit() < needed {
            let why = format!(
                "the backup shares a volume with the data directory, and less than the required \
                 {} MiB is free; move the backup to another volume",
                needed >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, why));
        }
        *taken += bytes;
        Ok(())
    }
}

/// Returns the disk space used by a file, or by all files below a directory.
fn bytes_below(path: &std::path::Path) -> io::Result<u64> {
    let measure = || {
        let metadata = path.metadata()?;
        if !metadata.is_dir() {
            return Ok(metadata.blocks() * 512);
        }
        fs::read_dir(path)?.map(|entry| bytes_below(&entry?.path())).sum::<io::Result<u64>>()
    };
    match measure() {
        // Objects are renamed and deleted concurrently.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        measured => measured,
    }
}

impl Target for Objects {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        let name = name.to_owned();
        let limit =
            UPLOAD_TIMEOUT + Duration::from_secs(bytes.len() as u64 / UPLOAD_BYTES_PER_SECOND);
        let create = async move |objects: Self| {
            let (path, own) = (objects.path_of(&name), objects.clone());
            let packed = spawn_blocking(move || {
                let packed = pack(&bytes, own.target.key.as_ref())?;
                own.prepare_directory(&name, packed.len() as u64).map(|()| packed)
            });
            let packed = packed.await.map_err(io::Error::other).flatten();
            let packed = packed.map_err(|error| objects.failure(&error))?;
            let length = packed.len() as u64;
            match objects.store.put_opts(&path, packed.into(), PutMode::Create.into()).await {
                Ok(_) => add(&objects.counts.uploaded_bytes, length),
                // S3 also returns this error while a concurrent upload of the same name is in
                // progress. That upload may still fail, so check that the object exists.
                Err(object_store::Error::AlreadyExists { .. }) => {
                    objects.store.head(&path).await.map_err(|error| objects.failure(&error))?;
                }
                Err(error) => return Err(objects.failure(&error)),
            }
            Ok(())
        };
        self.call(limit, create).await
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        let name = name.to_owned();
        let read = async move |objects: Self| {
            let packed = async { objects.store.get(&objects.path_of(&name)).await?.bytes().await };
            let packed = match packed.await {
                Ok(packed) => packed,
                Err(object_store::Error::NotFound { .. }) => return Err(Error::Missing(name)),
                Err(error) => return Err(objects.failure(&error)),
            };
            let plain = spawn_blocking(move || unpack(name, &packed, objects.target.key.as_ref()));
            plain.await.unwrap_or_else(|error| Err(Error::Local(error.to_string())))
        };
        self.call(CALL_TIMEOUT, read).await
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let folder = self.path_of(folder);
        let listing = match after {
            "" => self.store.list(Some(&folder)),
            _ => self.store.list_with_offset(Some(&folder), &folder.clone().join(after)),
        };
        let names =
            listing.map_ok(|object| object.location.filename().unwrap_or_default().to_owned());
        let list = async |objects: Self| {
            names.try_collect().await.map_err(|error| objects.failure(&error))
        };
        self.call(CALL_TIMEOUT, list).await
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        let list = async |objects: Self| {
            let listed = objects.store.list_with_delimiter(Some(&objects.prefix)).await;
            let folders = listed.map_err(|error| objects.failure(&error))?.common_prefixes;
            Ok(folders.iter().filter_map(Path::filename).map(str::to_owned).collect())
        };
        self.call(CALL_TIMEOUT, list).await
    }

    async fn remove(&self, names: Vec<String>) -> Result<(), Error> {
        let paths: Vec<_> = names.iter().map(|name| Ok(self.path_of(name))).collect();
        let remove = async |objects: Self| {
            let mut results = objects.store.delete_stream(stream::iter(paths).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(objects.failure(&error)),
                }
            }
            Ok(())
        };
        self.call(CALL_TIMEOUT, remove).await
    }
}

/// Reduces the XML body of an S3 error to its code and message. The rest of the body may contain
/// credentials, and the error appears in the status, which every user can read.
fn without_details(error: &str) -> String {
    let Some((before, xml)) = error.split_once('<') else { return error.into() };
    let field = |name| Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let parts = [Some(before.trim_end_matches([':', ' ', '\n'])), field("Code"), field("Message")];
    Vec::from_iter(parts.into_iter().flatten()).join(": ")
}

/// Resolves `..` in an absolute path, as far as the path exists.
fn without_dots(dir: &std::path::Path) -> std::path::PathBuf {
    // A prefix that cannot be resolved is skipped in favor of a shorter one.
    let resolve =
        |base: &std::path::Path| Some(base.canonicalize().ok()?.join(dir.strip_prefix(base).ok()?));
    let has_dots = dir.components().any(|part| part == std::path::Component::ParentDir);
    if !has_dots {
        return dir.into();
    }
    dir.ancestors().find_map(resolve).unwrap_or_else(|| dir.into())
}

/// Compresses an object, and encrypts it if there is a key.
fn pack(plain: &[u8], key: Option<&BackupKey>) -> io::Result<Vec<u8>> {
    let compressed = zstd::bulk::compress(plain, ZSTD_LEVEL)?;
    match key {
        Some(key) => key.encrypt(&compressed),
        None => Ok(compressed),
    }
}

/// Decrypts and decompresses an object.
///
/// If there is a key, an unencrypted object is rejected, because anyone with write access to the
/// target could have forged it.
fn unpack(name: String, packed: &[u8], key: Option<&BackupKey>) -> Result<Bytes, Error> {
    if packed.starts_with(OLD_ENCRYPTED_MAGIC) {
        return Err(Error::TooOld(name));
    }
    let other_key = |why: &str| Error::OtherKey { name: name.clone(), why: why.into() };
    let plain = match (key, packed.starts_with(ENCRYPTED_MAGIC)) {
        (None, false) => decompress(packed),
        (None, true) => return Err(other_key("is encrypted, but no key was given")),
        (Some(_), false) if packed.starts_with(ZSTD_MAGIC) => {
            return Err(other_key("is not encrypted, but a key was given"));
        }
        (Some(_), false) => Err(io::Error::other("its header is invalid")),
        (Some(key), true) => match key.decrypt(packed) {
            Ok(compressed) => decompress(&compressed),
            Err(DecryptError::Corrupt) => {
                Err(io::Error::other("its authentication tag does not match"))
            }
            Err(DecryptError::OtherKey) => return Err(other_key("is encrypted with another key")),
        },
    };
    plain.map(Bytes::from).map_err(|error| Error::Damaged { name, why: error.to_string() })
}

fn decompress(compressed: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    zstd::Decoder::new(compressed)?.take(OBJECT_BYTES_MAX).read_to_end(&mut plain)?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_encrypted_object_of_the_older_format_is_not_called_corrupt() {
        let unpacked = super::unpack("name".into(), b"age-encryption.org/v1\n", None);
        assert!(matches!(unpacked, Err(super::Error::TooOld(_))), "{unpacked:?}");
    }

    #[test]
    fn an_s3_error_does_not_leak_credentials() {
        let error = "403 Forbidden: <?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code>\
            <Message>It has expired.</Message><Token-0>secret</Token-0></Error>";
        assert_eq!(super::without_details(error), "403 Forbidden: ExpiredToken: It has expired.");
    }

    #[test]
    fn a_backup_that_cannot_be_measured_does_not_count_as_empty() {
        let temp = tempfile::tempdir().unwrap();
        let folder = temp.path().join("folder");
        assert_eq!(super::bytes_below(&folder).unwrap(), 0);
        // A link to itself cannot be listed, even by root.
        std::os::unix::fs::symlink("folder", &folder).unwrap();
        assert!(super::bytes_below(&folder).is_err());
    }
}
