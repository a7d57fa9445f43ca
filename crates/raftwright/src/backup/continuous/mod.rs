//! The continuous backup: its target, and the restore from it. The crate `raftwright-backup` makes the decisions.

mod key;
pub(crate) mod objects;
mod restore;

use std::path::PathBuf;
use std::time::Duration;

use raftwright_backup::{BackupSummary, Error, backup_ids, list};

use crate::{Builder, Failure, FailureClass};

pub use key::BackupKey;
use objects::Objects;

/// Default of [`BackupTarget::retention`].
const RETENTION: Duration = Duration::from_secs(2 * 86_400);

/// The place of continuous backups: a directory, or a prefix in a bucket of S3. Each cluster that uses it writes a folder
/// of its own there, whose name is the id of its backup.
#[derive(Clone, Debug, derive_more::Display)]
#[display("{location}")]
pub struct BackupTarget {
    location: Location,
    pub(crate) key: Option<BackupKey>,
    pub(crate) retention: Duration,
}

#[derive(Clone, Debug, derive_more::Display)]
enum Location {
    #[display("{}", _0.display())]
    Directory(PathBuf),
    #[display("s3://{bucket}/{prefix}")]
    S3 { bucket: String, prefix: object_store::path::Path },
}

/// One backup in a target.
#[derive(Clone, Debug)]
pub struct Backup {
    target: BackupTarget,
    id: String,
}

impl BackupTarget {
    /// Returns the target at a path, or at `s3://BUCKET/PREFIX`. It is not used yet. The bucket must exist, and its server
    /// must support conditional writes (`If-None-Match`). Its login, region and endpoint come from the variables
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION` and `AWS_ENDPOINT_URL`, or from the role of the machine or
    /// of the pod.
    ///
    /// # Errors
    /// [`FailureClass::Usage`] for another kind of URL, or for variables that make no sense.
    pub fn new(location: &str) -> Result<Self, Failure> {
        let invalid =
            |why: String| Failure::usage(format!("'{location}' is no target for backups: {why}"));
        // A mistyped URL, such as s3:/bucket, must not pass for a directory.
        let has_scheme = location.split('/').next().is_some_and(|first| first.contains(':'));
        let location = match location.split_once("://") {
            None if !has_scheme => Location::Directory(
                std::path::absolute(location).map_err(|error| invalid(error.to_string()))?,
            ),
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = object_store::path::Path::parse(prefix);
                let prefix = prefix.map_err(|error| invalid(error.to_string()))?;
                objects::connect_to_s3(bucket).map_err(|error| invalid(error.to_string()))?;
                Location::S3 { bucket: bucket.into(), prefix }
            }
            _ => return Err(invalid("expected a directory, or s3://BUCKET/PREFIX".into())),
        };
        Ok(Self { location, key: None, retention: RETENTION })
    }

    /// Encrypts all objects with this key, and reads no others. A cluster that gets another key begins a new backup.
    #[must_use]
    pub fn key(self, key: BackupKey) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets the time for which each state can be restored, two days by default. It is cluster time, which stands still
    /// while the cluster is down. The newest state stays for ever.
    #[must_use]
    pub fn retention(self, retention: Duration) -> Self {
        Self { retention, ..self }
    }

    /// Returns the backups in the target, by their ids. Blocks.
    ///
    /// # Errors
    /// The target does not exist, or cannot be listed.
    pub fn backups(&self) -> Result<Vec<Backup>, Failure> {
        if let Location::Directory(dir) = &self.location
            && let Err(error) = dir.read_dir()
        {
            return Err(Failure::new(
                FailureClass::NotFound,
                format!("{self}: no backup there: {error}"),
            ));
        }
        let ids = Objects::use_blocking(self, async |objects| backup_ids(objects).await)??;
        Ok(ids.into_iter().map(|id| Backup { target: self.clone(), id }).collect())
    }
}

impl Backup {
    /// Returns the id, which is the name of the backup's folder.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Says what can be restored. It lists all objects, and reads few. Blocks.
    ///
    /// # Errors
    /// The target cannot be read, or a newer version has written the backup.
    pub fn summary(&self) -> Result<BackupSummary, Failure> {
        Ok(Objects::use_blocking(&self.target, async |objects| list(objects, &self.id).await)??)
    }
}

impl Builder {
    /// Writes a continuous backup while this node leads: the committed entries every second, and a checkpoint every hour in
    /// which something has changed. Give all members the same target. [`Self::restore`] reads it.
    ///
    /// No write waits for the target. If that is down for long, the backup gets a gap, which a new checkpoint closes.
    /// `stats.backup` in the [status](crate::Admin::status) of the leader says how far it is behind.
    #[must_use]
    pub fn backup(mut self, target: BackupTarget) -> Self {
        self.backup = Some(target);
        self
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let class = match error {
            Error::Target(_) | Error::Local(_) => FailureClass::Disk,
            Error::TooOld(_) => FailureClass::TooOld,
            Error::Unsupported(_) => FailureClass::TooNew,
            Error::OtherKey { .. } => FailureClass::OtherSecret,
            Error::Missing(_) | Error::Damaged { .. } | Error::Gap { .. } => FailureClass::Damaged,
        };
        Self::from_error(class, error)
    }
}
