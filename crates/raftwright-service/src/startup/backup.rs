//! Creates the target of a server's continuous backup from its configuration.

use std::path::{self, Path};

use raftwright::backup::{BackupKey, BackupTarget};
use raftwright_log::layout::MEMBER_DIR;

use crate::{BackupConfig, ConfigError};

/// Validates the backup settings and returns the backup target. The target is not contacted yet, so
/// a server can start while its backup target is down.
pub(super) fn target(config: &BackupConfig, data_dir: &Path) -> Result<BackupTarget, ConfigError> {
    let BackupConfig { location, key_file, is_plain_text_wanted, interval, retention } = config;
    if !location.contains("://")
        && let Ok(backup_dir) = path::absolute(location)
        && let Ok(member_dir) = path::absolute(data_dir.join(MEMBER_DIR))
        && backup_dir.starts_with(member_dir)
    {
        return Err(ConfigError::BackupInDataDir(location.clone()));
    }
    let mut target = BackupTarget::new(location).map_err(ConfigError::BackupLocation)?;
    if let Some(file) = key_file {
        target = target.key(BackupKey::read(file).map_err(ConfigError::BackupKey)?);
    } else if *is_plain_text_wanted {
        target = target.unencrypted();
    }
    if let Some(interval) = interval {
        target = target.interval(*interval).map_err(ConfigError::BackupLocation)?;
    }
    if let Some(retention) = retention {
        target = target.retention(*retention);
    }
    Ok(target)
}
