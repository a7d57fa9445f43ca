//! The target of a server's continuous backup.

use std::path::{self, Path};

use raftwright::backup::BackupTarget;
use raftwright_log::layout::MEMBER_DIR;

use super::args::ServerOptions;
use super::notices::Notices;
use crate::errors::Problem;
use crate::offline::backup::open_target;

/// Returns the target that the options name, if any. Nothing is asked of it yet: a server starts while its target is down.
pub(super) fn target(
    options: &ServerOptions,
    data_dir: &Path,
    notices: &Notices,
) -> Result<Option<BackupTarget>, Problem> {
    let Some(location) = &options.backup else {
        if options.backup_key.is_some() || options.backup_retention.is_some() {
            notices.note(
                "warning: there is no backup: --backup-key and --backup-retention need --backup",
            );
        }
        return Ok(None);
    };
    let is_below =
        |dir: &Path| Some(path::absolute(location).ok()?.starts_with(path::absolute(dir).ok()?));
    if !location.contains("://") && is_below(&data_dir.join(MEMBER_DIR)) == Some(true) {
        return Err(Problem::usage(format!(
            "--backup {location} is among the files of this member"
        ))
        .hint("name a directory on another machine, or s3://BUCKET/PREFIX"));
    }
    let target = open_target(location, options.backup_key.as_deref())?;
    Ok(Some(options.backup_retention.into_iter().fold(target, BackupTarget::retention)))
}
