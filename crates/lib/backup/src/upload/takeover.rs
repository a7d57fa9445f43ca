//! The takeover check: every member regularly tests that it could write the cluster's backup.
//!
//! Only the leader uploads, so a follower with a wrong key, expired credentials or a missing mount
//! would otherwise go unnoticed until it is elected.

use std::convert::Infallible;

use raftwright_protocol::backup::{BackupConfig, BackupState};

use super::{Member, open, poll_ms};
use crate::folder::Folder;
use crate::names::folder_name;
use crate::{Error, Target, objects};

/// A failed check is repeated after this many retry pauses.
const RETRY_PAUSES: u64 = 3;

/// Runs the check once per audit interval, and whenever there is a new backup to check.
pub(super) async fn check_regularly(member: &impl Member) -> Infallible {
    let subject =
        |state: &BackupState| (state.config.clone(), state.id(), state.verified.is_some());
    let (mut checked, mut due_ms) = (None, 0);
    loop {
        if let Some(state) = member.state()
            && let Some(config) = &state.config
            && (due_ms <= member.now_ms() || checked != Some(subject(&state)))
        {
            let settings = member.settings(config);
            let result = check(member, config, &state).await;
            let pause_ms = match result {
                Ok(()) => settings.audit_ms,
                Err(_) => settings.audit_ms.min(RETRY_PAUSES * settings.retry_ms()),
            };
            // Repeat a check of a state that is out of date by now.
            if member.state().is_some_and(|now| subject(&now) == subject(&state)) {
                (checked, due_ms) = (Some(subject(&state)), member.now_ms() + pause_ms);
                member.report_check(result.map_err(|error| error.to_string()));
            }
        }
        member.sleep(poll_ms(member)).await;
    }
}

/// Checks that this member has the key, sees the backup, and may read and create objects.
async fn check(
    member: &impl Member,
    config: &BackupConfig,
    state: &BackupState,
) -> Result<(), Error> {
    let target = &open(member, config)?;
    let (Some(id), Some(verified)) = (state.id(), state.verified) else {
        return target.folders().await.map(drop);
    };
    let folder = Folder { target, id: &folder_name(id) };
    let newest = folder.checkpoints().await?.pop();
    if newest.is_none_or(|newest| newest.0 < verified.checkpoint) {
        return Err(Error::Local(format!(
            "this member does not see checkpoint {} in {}/{}; all members must reach the same \
             storage under that name",
            verified.checkpoint,
            config.target.trim_end_matches('/'),
            folder.id
        )));
    }

    let probe = format!("{}/probe", folder.id);
    target.create(&probe, objects::seal(&probe, &[])).await?;
    // Only the permission to read matters here. The audit deals with corrupt objects.
    match target.read(&probe).await {
        Err(error) if error.object().is_none() => Err(error),
        _ => Ok(()),
    }
}
