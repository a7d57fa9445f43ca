//! Creates the target of a server's continuous backup from its configuration.

use std::path::{self, Path};
use std::sync::Arc;

use raftwright::backup::{BackupKey, BackupTarget};
use raftwright::internal::RestoreAdvice;
use raftwright_log::layout::MEMBER_DIR;

use crate::shell::quote_for_shell;
use crate::{BackupConfig, Config, ConfigError};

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

/// Returns the advice of a server that waits beside a backup. It ends with the command that restores
/// this server's data directory.
pub(super) fn restore_advice(config: &Config, target: &BackupTarget) -> RestoreAdvice {
    let mut command = format!(
        "raft backup restore {} --data-dir {} --listen {}",
        quote_for_shell(&target.to_string()),
        quote_path(&config.data_dir),
        quote_for_shell(&config.address.to_string())
    );
    if let Some(BackupConfig { key_file: Some(file), .. }) = &config.backup {
        command += &format!(" --backup-key {}", quote_path(file));
    }
    let members = Vec::from_iter(config.initial_members.iter().map(ToString::to_string));
    Arc::new(move |id, token| {
        if members.len() <= 1 {
            return format!("stop this server, and run: {command} --backup-id {id}");
        }
        format!(
            "stop all members, and on each run the command from its own log, here: {command} \
             --cluster {} --token {token:016x} --backup-id {id}",
            quote_for_shell(&members.join(","))
        )
    })
}

/// Formats a path for a shell that has another working directory than the server.
fn quote_path(file: &Path) -> String {
    // Without a working directory, the server could not use a relative path either.
    let absolute = path::absolute(file).unwrap_or_else(|_| file.into());
    quote_for_shell(&absolute.to_string_lossy())
}
