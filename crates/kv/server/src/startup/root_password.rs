//! Keeps authentication enabled with the root password from a file, so that a deployment tool can
//! declare it instead of running commands.
//!
//! Only the leader acts. Otherwise, members whose files differ during an update would keep undoing
//! each other's changes.

use std::fs;
use std::path::Path;
use std::time::Duration;

use raftwright::internal::Users;
use raftwright::{Leadership, Node};
use raftwright_etcd_api::{hash_password, is_hash_of};
use raftwright_protocol::users::{AdminCommand, ROOT_ROLE, User};
use raftwright_store::Store;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::Config;

/// How often the leader compares the file with the cluster's users.
const INTERVAL: Duration = Duration::from_secs(2);

/// Reads the password, which is the first line of `file`.
pub(super) fn read(file: &Path) -> Result<String, String> {
    let text = fs::read_to_string(file).map_err(|error| format!("{}: {error}", file.display()))?;
    match text.lines().next() {
        Some(password) if (1..=72).contains(&password.len()) => Ok(password.to_owned()),
        _ => Err(format!("{}: the first line must have 1 to 72 bytes", file.display())),
    }
}

/// Runs until the node stops. Returns at once if no file is configured.
pub(super) async fn keep_in_effect(config: &Config, node: &Node<Store>) {
    let Some(file) = &config.root_password_file else { return };
    let mut changes = node.leadership();
    let mut is_leader = false;
    let mut verified = None;
    let mut last_error = String::new();
    loop {
        match timeout(INTERVAL, changes.next()).await {
            Ok(Some(leadership)) => is_leader = matches!(leadership, Leadership::Leader { .. }),
            Ok(None) => return,
            // The leadership is unchanged.
            Err(_) => {}
        }
        if is_leader
            && let Err(error) = apply(file, node, &mut verified).await
            && error != last_error
        {
            warn!(target: "raft", "cannot apply the root password file, retrying: {error}");
            last_error = error;
        }
    }
}

/// Changes the cluster's users if they differ from what the file declares. `verified` is the last
/// password and hash that matched, which saves repeating the slow comparison.
async fn apply(
    file: &Path,
    node: &Node<Store>,
    verified: &mut Option<(String, String)>,
) -> Result<(), String> {
    let password = read(file)?;
    if needed_changes(&node.users(), &password, verified)?.is_empty() {
        return Ok(());
    }
    // A new leader may not have applied the latest changes yet.
    node.ready().await.map_err(|error| error.what)?;
    let users = node.users();
    let commands = needed_changes(&users, &password, verified)?;
    if !commands.is_empty() {
        let command = AdminCommand::IfUnchanged { since: users.last_change(), commands };
        node.administer(command).await.map_err(|error| error.what)??;
        info!(target: "raft", "authentication is enabled, and root has the password in {}", file.display());
    }
    Ok(())
}

/// Returns only the commands that change something, because a change of root ends its tokens.
fn needed_changes(
    users: &Users,
    password: &str,
    verified: &mut Option<(String, String)>,
) -> Result<Vec<AdminCommand>, String> {
    let view = users.whole_view();
    let mut root = view.users.get(ROOT_ROLE).cloned().unwrap_or_default();
    let mut commands = Vec::new();
    // The only way to give such a user a password is to add it again.
    let must_replace = root.password_hash == User::NO_PASSWORD;
    if must_replace {
        commands.push(AdminCommand::RemoveUser { name: ROOT_ROLE.into() });
    }
    if root.roles.insert(ROOT_ROLE.into()) || must_replace {
        commands.push(AdminCommand::SetUser { name: ROOT_ROLE.into(), roles: root.roles });
    }
    let current = (password.to_owned(), root.password_hash);
    if verified.as_ref() == Some(&current) || is_hash_of(&current.1, password) {
        *verified = Some(current);
    } else {
        let hash = hash_password(password)?;
        commands.push(AdminCommand::SetPassword { name: ROOT_ROLE.into(), hash });
    }
    if !users.is_auth_enabled() {
        commands.push(AdminCommand::SetAuthEnabled(true));
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_user_with_the_no_password_option_is_recreated() {
        let mut users = Users::default();
        let add = AdminCommand::AddUser { name: ROOT_ROLE.into(), hash: User::NO_PASSWORD.into() };
        users.apply_imported(0, add).unwrap();
        for command in needed_changes(&users, "pw", &mut None).unwrap() {
            users.apply_imported(0, command).unwrap();
        }
        assert_eq!(needed_changes(&users, "pw", &mut None), Ok(Vec::new()));
    }
}
