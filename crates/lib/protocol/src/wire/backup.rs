//! Converts a member's `BackupReport` to and from protobuf.

use bytes::Bytes;
use prost::Message as _;

use super::body::{Decoded, Fields};
use super::pb;
use crate::backup::{BackupReport, CheckResult, LocalBackup};

impl From<&BackupReport> for pb::BackupReport {
    fn from(BackupReport { local, check }: &BackupReport) -> Self {
        Self {
            config: local.config().map(|config| config.encode_to_vec().into()),
            is_plain_text_wanted: matches!(
                local,
                LocalBackup::On { is_plain_text_wanted: true, .. }
            ),
            is_off: *local == LocalBackup::Off,
            passed_ms: match check {
                CheckResult::Passed { age_ms } => Some(*age_ms),
                CheckResult::Pending | CheckResult::Failed => None,
            },
            has_failed: *check == CheckResult::Failed,
        }
    }
}

pub(super) fn decode_report(fields: Fields, body: Bytes) -> Decoded<BackupReport> {
    let pb::BackupReport { config, is_plain_text_wanted, is_off, passed_ms, has_failed } =
        fields.decode(body)?;
    let local = match config {
        Some(config) => LocalBackup::On { config: fields.decode(config)?, is_plain_text_wanted },
        None if is_off => LocalBackup::Off,
        None => LocalBackup::Unset,
    };
    let check = match passed_ms {
        _ if has_failed => CheckResult::Failed,
        Some(age_ms) => CheckResult::Passed { age_ms },
        None => CheckResult::Pending,
    };
    Ok(BackupReport { local, check })
}
