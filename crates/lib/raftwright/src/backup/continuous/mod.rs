//! The public API of the continuous backup: configuring a target, listing its backups, and
//! restoring from one.
//!
//! The upload and restore logic is in the crate `raftwright-backup`. This module connects that
//! logic to real storage, compression and encryption.

mod credentials;
mod directory;
pub(super) mod downloads;
mod fault;
pub(crate) mod first_start;
mod key;
mod listing;
pub(crate) mod objects;
mod packing;
mod restore;
mod retry_policy;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use raftwright_backup::{Error, backup_ids};
use raftwright_protocol::backup::{BackupConfig, LocalBackup};

use crate::{Builder, Failure, FailureClass};

use directory::Directory;
pub use key::BackupKey;
use objects::Objects;
use retry_policy::RetryPolicy;

/// The default for [`BackupTarget::retention`].
const RETENTION: Duration = Duration::from_secs(2 * 86_400);

/// The default for [`BackupTarget::interval`].
const INTERVAL: Duration = Duration::from_secs(1);

/// The valid values of [`BackupTarget::interval`].
const INTERVALS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);

/// Words with which an operator may try to turn the backup off. They must not become directories.
const SWITCHES: [&str; 5] = ["off", "none", "no", "false", "disabled"];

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
    is_plain_text_wanted: bool,
    retention: Duration,
    interval: Duration,
    retry_policy: RetryPolicy,
    keeps_downloads: bool,
}

#[derive(Clone, Debug, derive_more::Display)]
enum Location {
    #[display("{}", _0.path.display())]
    Directory(Arc<Directory>),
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
    /// Credentials can also come from the IAM role of the machine or pod, or from the profile
    /// `AWS_PROFILE` in the file `AWS_SHARED_CREDENTIALS_FILE` (by default `~/.aws/credentials`).
    /// That file is read for every request, so its keys can be rotated without a restart.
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
            None if SWITCHES.iter().any(|word| location.eq_ignore_ascii_case(word)) => {
                return Err(invalid(format!(
                    "for a directory of this name, write ./{location}; a server's backup is \
                     turned off with 'off'"
                )));
            }
            None if !has_scheme => {
                let path = std::path::absolute(location);
                let path = path.map_err(|error| invalid(error.to_string()))?;
                // Drop a trailing slash, because the members compare their targets as text.
                Location::Directory(Arc::new(Directory::new(path.components().collect())))
            }
            Some(("s3", rest)) if !rest.is_empty() && !rest.starts_with('/') => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                let prefix = object_store::path::Path::parse(prefix);
                let prefix = prefix.map_err(|error| invalid(error.to_string()))?;
                objects::connect_to_s3(bucket).map_err(|error| invalid(error.to_string()))?;
                Location::S3 { bucket: bucket.into(), prefix }
            }
            _ => return Err(invalid("expected a directory, or s3://BUCKET/PREFIX".into())),
        };
        Ok(Self {
            location,
            key: None,
            is_plain_text_wanted: false,
            retention: RETENTION,
            interval: INTERVAL,
            retry_policy: RetryPolicy::default(),
            keeps_downloads: true,
        })
    }

    /// Encrypts all objects with `key`. When reading, objects that are not encrypted with this key
    /// are rejected.
    ///
    /// Once all voters have a new key, the cluster starts a new backup.
    #[must_use]
    pub fn key(self, key: BackupKey) -> Self {
        Self { key: Some(key), is_plain_text_wanted: false, ..self }
    }

    /// States that the backup is deliberately not encrypted.
    ///
    /// A cluster stops encrypting its backup only when all voters say so with this method. Merely
    /// omitting the [key](Self::key) is treated as a mistake.
    #[must_use]
    pub fn unencrypted(self) -> Self {
        Self { key: None, is_plain_text_wanted: true, ..self }
    }

    /// Sets how far back point-in-time recovery is possible. The default is two days.
    ///
    /// Retention is measured in cluster time, which does not advance while the cluster is down. The
    /// most recent state is never deleted.
    #[must_use]
    pub fn retention(self, retention: Duration) -> Self {
        Self { retention, ..self }
    }

    /// Sets how often the leader uploads new log entries. The default is one second.
    ///
    /// A longer interval means fewer requests to the target, but a restore may lack as much.
    ///
    /// # Errors
    /// Fails with [`FailureClass::Usage`] unless the interval is between 100 ms and one hour.
    pub fn interval(self, interval: Duration) -> Result<Self, Failure> {
        if !INTERVALS.contains(&interval) {
            return Err(Failure::usage(format!(
                "invalid backup interval of {interval:?}: it must be between 100 ms and 1 hour"
            )));
        }
        Ok(Self { interval, ..self })
    }

    /// Sets how long a restore or a listing retries a request that fails because the target is
    /// unavailable. [`Duration::MAX`] means no limit.
    ///
    /// The default is ten minutes, or 30 seconds if the target has never accepted a connection.
    /// Errors that a retry cannot fix, such as wrong credentials, are always returned at once.
    #[must_use]
    pub fn wait(mut self, wait: Duration) -> Self {
        self.retry_policy.wait = Some(wait);
        self
    }

    /// Sets a callback that receives a message for the operator while a restore or a listing
    /// [waits](Self::wait) for the target. It is called at once, and then at most every 10 seconds.
    #[must_use]
    pub fn on_retry(mut self, callback: impl Fn(&str) + Send + Sync + 'static) -> Self {
        self.retry_policy.on_retry = Some(Arc::new(callback));
        self
    }

    /// Sets whether a restore from S3 keeps its downloads until it succeeds, so that it can be
    /// repeated without downloading them again. They are in the subdirectory `restore-downloads` of
    /// the data directory. The default is `true`.
    #[must_use]
    pub fn keep_downloads(self, keeps_downloads: bool) -> Self {
        Self { keeps_downloads, ..self }
    }

    /// Returns the settings that a member with this target reports to the leader.
    pub(crate) fn local_settings(&self) -> LocalBackup {
        LocalBackup::On { config: self.config(), is_plain_text_wanted: self.is_plain_text_wanted }
    }

    pub(crate) fn config(&self) -> BackupConfig {
        let ms = |duration: Duration| duration.as_millis().try_into().unwrap_or(u64::MAX);
        BackupConfig {
            target: self.to_string(),
            key: self.key.as_ref().map(BackupKey::fingerprint).unwrap_or_default(),
            retention_ms: ms(self.retention),
            interval_ms: ms(self.interval),
        }
    }

    /// Returns the target that the cluster has agreed on, for a member whose own target is `self`.
    pub(crate) fn of_cluster(&self, config: &BackupConfig) -> Result<Self, Error> {
        let key = self.key.clone().filter(|key| key.fingerprint() == config.key);
        if key.is_none() && !config.key.is_empty() {
            return Err(Error::Local(format!(
                "this member lacks the cluster's backup key, which has the fingerprint {}",
                config.key
            )));
        }
        let target = if config.target == self.to_string() {
            self.clone()
        } else {
            Self::new(&config.target).map_err(|failure| Error::Local(failure.what))?
        };
        Ok(Self { key, ..target })
    }

    /// Lists the backups in the target, ordered by ID. This call blocks.
    ///
    /// # Errors
    /// Fails if the target does not exist or cannot be listed.
    pub fn backups(&self) -> Result<Vec<Backup>, Failure> {
        self.check_exists()?;
        let ids = Objects::use_blocking(self, async |objects| backup_ids(objects).await)??;
        Ok(ids.into_iter().map(|id| Backup { target: self.clone(), id }).collect())
    }

    /// Returns `true` if the target is an S3 bucket, and `false` if it is a directory.
    #[must_use]
    pub const fn is_s3(&self) -> bool {
        matches!(self.location, Location::S3 { .. })
    }

    /// Fails if the target is a directory that does not exist.
    fn check_exists(&self) -> Result<(), Failure> {
        if matches!(self.location, Location::Directory(_))
            && Objects::use_blocking(self, Objects::is_absent)??
        {
            let what = format!("{self}: no backup there: no such directory");
            return Err(Failure::new(FailureClass::NotFound, what));
        }
        Ok(())
    }
}

impl Backup {
    /// Returns the backup's ID, which is also the name of its subdirectory in the target.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }
}

impl Builder {
    /// Enables the continuous backup. Configure the same target on all members, and use
    /// [`Self::restore`] to restore from it.
    ///
    /// The cluster adopts the settings that a majority of the voters have, and later changes them
    /// only when all voters agree on new ones. A member whose settings differ still uploads to the
    /// cluster's target.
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
        self.turns_backup_off = false;
        self
    }

    /// Turns the cluster's continuous backup off, once all voters have this setting.
    ///
    /// Merely omitting [`Self::backup`] is treated as a mistake, and does not turn the backup off.
    #[must_use]
    pub fn backup_off(mut self) -> Self {
        self.backup = None;
        self.turns_backup_off = true;
        self
    }

    /// Returns the backup settings that this member reports to the leader.
    pub(crate) fn local_backup(&self) -> LocalBackup {
        match &self.backup {
            Some(target) => target.local_settings(),
            None if self.turns_backup_off => LocalBackup::Off,
            None => LocalBackup::Unset,
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let class = match error {
            Error::Target(_) | Error::Forbidden(_) | Error::Full(_) | Error::Local(_) => {
                FailureClass::Disk
            }
            Error::Unsupported(_) => FailureClass::UnknownFormat,
            Error::OtherKey { .. } => FailureClass::OtherSecret,
            Error::Missing(_) | Error::Corrupt { .. } | Error::Gap { .. } => FailureClass::Corrupt,
        };
        Self::from_error(class, error)
    }
}
