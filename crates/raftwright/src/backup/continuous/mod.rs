//! The public API of the continuous backup: configuring a target, listing its backups, and
//! restoring from one.
//!
//! The upload and restore logic is in the crate `raftwright-backup`. This module connects that
//! logic to real storage, compression and encryption.

mod key;
pub(crate) mod objects;
mod restore;

use std::path::PathBuf;
use std::time::Duration;

use raftwright_backup::{BackupSummary, Error, backup_ids, list};

use crate::{Builder, Failure, FailureClass};

pub use key::BackupKey;
use objects::Objects;

/// The default for [`BackupTarget::retention`].
const RETENTION: Duration = Duration::from_secs(2 * 86_400);

/// The location where continuous backups are stored, either a directory or a prefix in an S3
/// bucket.
///
/// Several clusters can share a target. Each cluster writes to its own subdirectory, which is named
/// after the ID of its backup.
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

/// One of the backups in a [`BackupTarget`].
#[derive(Clone, Debug)]
pub struct Backup {
    target: BackupTarget,
    id: String,
}

impl BackupTarget {
    /// Creates a target from a directory path or a URL of the form `s3://BUCKET/PREFIX`. This does
    /// not access the target yet.
    ///
    /// An S3 bucket must already exist, and the server must support conditional writes
    /// (`If-None-Match`). The credentials, region and endpoint come from the environment variables
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_REGION` and `AWS_ENDPOINT_URL`.
    /// Credentials can also come from the IAM role of the machine or pod.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Usage`] if the URL is not supported or the environment variables
    /// are invalid.
    pub fn new(location: &str) -> Result<Self, Failure> {
        let invalid =
            |why: String| Failure::usage(format!("invalid backup target '{location}': {why}"));
        // Do not mistake a mistyped URL, such as `s3:/bucket`, for a directory.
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

    /// Encrypts all objects with `key`. When reading, objects that are not encrypted with this key
    /// are rejected.
    ///
    /// If you change the key of a cluster, the cluster starts a new backup.
    #[must_use]
    pub fn key(self, key: BackupKey) -> Self {
        Self { key: Some(key), ..self }
    }

    /// Sets how far back point-in-time recovery is possible. The default is two days.
    ///
    /// Retention is measured in cluster time, which does not advance while the cluster is down. The
    /// most recent state is never deleted.
    #[must_use]
    pub fn retention(self, retention: Duration) -> Self {
        Self { retention, ..self }
    }

    /// Lists the backups in the target, ordered by ID. This call blocks.
    ///
    /// # Errors
    /// Fails if the target does not exist or cannot be listed.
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
    /// Returns the backup's ID, which is also the name of its subdirectory in the target.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns a summary of what can be restored from this backup. This call blocks. It lists all
    /// objects, but downloads only a few.
    ///
    /// # Errors
    /// Fails if the target cannot be read, or if the backup was written by a newer version.
    pub fn summary(&self) -> Result<BackupSummary, Failure> {
        Ok(Objects::use_blocking(&self.target, async |objects| list(objects, &self.id).await)??)
    }
}

impl Builder {
    /// Enables the continuous backup. Configure the same target on all members, and use
    /// [`Self::restore`] to restore from it.
    ///
    /// While this node is the leader, it uploads the newly committed entries every second. It also
    /// uploads a checkpoint, which is a full snapshot of the state, every hour if anything has
    /// changed.
    ///
    /// Writes never wait for the backup target. If the target is unavailable for a long time, the
    /// backup has a gap, and resumes with a new checkpoint. `stats.backup` in the leader's
    /// [status](crate::Admin::status) shows the backup lag.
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
