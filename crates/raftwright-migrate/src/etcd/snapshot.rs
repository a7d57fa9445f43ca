//! Downloads and reads a snapshot of the source (the cluster being migrated).
//!
//! The snapshot is a bbolt database, which cannot be parsed as a stream. It is therefore saved to
//! an anonymous temporary file first. A blocking task then reads the file and sends its records
//! through a bounded channel.

use std::fs::File;
use std::io::{self, Write};
use std::mem;
use std::sync::Arc;

use raftwright::Node;
use raftwright::users::{AdminCommand, Users, UsersView};
use raftwright_etcd::messages::SnapshotResponse;
use raftwright_etcd::{Database, Method};
use raftwright_store::{Record, Store};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;

use super::calls::LONG_TIMEOUT;
use super::cluster_error;
use super::connection::Connection;
use crate::{Error, Records, Snapshot};

/// A batch of records is sent once its keys and values reach this size.
const BATCH_BYTES: usize = 1 << 20;

/// A message from the reader task: a batch of records, or `Ok(None)` after the last batch. If the
/// channel closes without `Ok(None)`, the snapshot is incomplete.
type Batch = Result<Option<Vec<Record>>, Error>;

/// A downloaded snapshot whose records are being read.
pub(super) struct Download<'a> {
    node: &'a Node<Store>,
    /// The standby's users from before the download. They are replaced only if they are still
    /// unchanged, because another leader may have copied newer users in the meantime.
    users_before: Arc<Users>,
    /// The users and roles in the snapshot.
    users: Users,
    compacted: u64,
    records: mpsc::Receiver<Batch>,
}

fn unfit(error: io::Error) -> Error {
    Error::Unfit(format!("cannot store or read its snapshot: {error}"))
}

impl Records for Download<'_> {
    async fn next(&mut self) -> Result<Option<Vec<Record>>, Error> {
        let Some(batch) = self.records.recv().await else {
            return Err(unfit(io::ErrorKind::UnexpectedEof.into()));
        };
        batch
    }
}

impl Snapshot for Download<'_> {
    fn compacted(&self) -> u64 {
        self.compacted
    }

    async fn copy_users(&self) -> Result<(), Error> {
        let commands = user_sync_commands(self.users_before.whole_view(), self.users.whole_view());
        let command =
            AdminCommand::IfUnchanged { since: self.users_before.last_change(), commands };
        let (result, _) = self.node.administer(command).await.map_err(cluster_error)?;
        result.map_err(|why| Error::Cluster(format!("cannot copy the users: {why}")))
    }
}

/// Downloads a snapshot and starts reading it. Does not modify the standby's state.
pub(super) async fn take(source: &Connection) -> Result<Download<'_>, Error> {
    let (node, dir) = source.member.as_ref().ok_or(Error::NoStandby)?;
    node.ready().await.map_err(cluster_error)?;
    tracing::info!(target: "raft", "downloading a snapshot of the source for its users or keys");
    let users_before = node.users();

    let mut file = tempfile::tempfile_in(dir).map_err(unfit)?;
    let mut responses = source.stream(Method::Snapshot, &(), LONG_TIMEOUT).await?;
    while let Some(response) = responses.next::<SnapshotResponse>(LONG_TIMEOUT).await? {
        file.write_all(&response.blob).map_err(unfit)?;
    }

    let (opened, head) = oneshot::channel();
    let (batches, mut records) = mpsc::channel(4);
    spawn_blocking(move || {
        let end = read(file, opened, &batches).map(|()| None).map_err(unfit);
        batches.blocking_send(end)
    });
    let Ok((compacted, users)) = head.await else {
        // The reader failed before it reached the records, so its only message is the error.
        return match records.recv().await {
            Some(Err(error)) => Err(error),
            _ => Err(Error::NoStandby),
        };
    };
    Ok(Download { node, users_before, users, compacted, records })
}

/// Reads a snapshot file. Sends its compacted revision and users to `opened`, and then its records
/// to `batches`.
fn read(
    file: File,
    opened: oneshot::Sender<(u64, Users)>,
    batches: &mpsc::Sender<Batch>,
) -> io::Result<()> {
    let progress = &mut |_, _| {};
    let mut database = Database::open(file, progress)?;
    if !database.file.is_checked {
        return Err(io::Error::other("the file does not end with a hash"));
    }
    // Ignore a dropped receiver here. In that case, sending the first batch fails and stops the
    // task.
    let _received = opened.send((database.compacted, database.users()?));

    let send = |batch| {
        batches.blocking_send(Ok(Some(batch))).map_err(|_| io::ErrorKind::BrokenPipe.into())
    };
    let mut batch = Vec::new();
    let mut bytes = 0;
    database.visit_changes(|key, value, meta| {
        let malformed =
            || io::Error::other(format!("a key at revision {} is malformed", meta.mod_revision));
        batch.push(Record::checked(key, value, meta).ok_or_else(malformed)?);
        bytes += key.len() + value.len();
        if bytes < BATCH_BYTES {
            return Ok(());
        }
        bytes = 0;
        send(mem::take(&mut batch))
    })?;
    send(batch)
}

/// Returns the commands that make the standby's users and roles (`own_view`) equal to the source's.
/// Only differences are applied, so the tokens of unaffected users stay valid.
fn user_sync_commands(own_view: &UsersView, source_view: &UsersView) -> Vec<AdminCommand> {
    let users =
        own_view.users.keys().filter(|name| !source_view.users.contains_key(*name)).cloned();
    let roles =
        own_view.roles.keys().filter(|name| !source_view.roles.contains_key(*name)).cloned();
    let mut commands: Vec<_> = users.map(|name| AdminCommand::RemoveUser { name }).collect();
    commands.extend(roles.map(|name| AdminCommand::RemoveRole { name }));
    // After any removal, set the roles of all users again. A user can have the role `root` even if
    // that role is not defined, but removing the definition also takes the role away from its
    // users.
    let has_removed = !commands.is_empty();

    for (name, role) in &source_view.roles {
        if own_view.roles.get(name) != Some(role) {
            commands
                .push(AdminCommand::SetRole { name: name.clone(), permissions: role.0.clone() });
        }
    }
    for (name, user) in &source_view.users {
        let known = own_view.users.get(name);
        if has_removed || known.is_none_or(|known| known.roles != user.roles) {
            commands.push(AdminCommand::SetUser { name: name.clone(), roles: user.roles.clone() });
        }
        if known.map_or("", |known| &known.password_hash) != user.password_hash {
            let name = name.clone();
            let hash = user.password_hash.clone();
            commands.push(AdminCommand::SetPassword { name, hash });
        }
    }

    let is_enabled = source_view.auth_enabled_at.is_some();
    if own_view.auth_enabled_at.is_some() != is_enabled {
        commands.push(AdminCommand::SetAuthEnabled(is_enabled));
    }
    commands
}
