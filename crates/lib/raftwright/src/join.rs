//! Obtains the cluster secret at startup, and joins a cluster with a join token.
//!
//! A node that is reachable from other machines needs a secret before it is known whether the node
//! will create a cluster or join one. A join token may replace a secret that was generated for this
//! reason, but it must never overwrite the secret of a real cluster. A marker file tells the two
//! cases apart. For example, with the secret file `secret`:
//!
//! 1. A new node starts as the only initial member. It generates a secret, and writes it to both
//!    `secret.unused` and `secret`. While the two files are equal, the secret counts as unused.
//! 2. If the node becomes a member with this secret, it deletes `secret.unused`. From then on, a
//!    join token for a different cluster is an error.
//! 3. If the operator instead restarts the node with a join token, the node deletes both files and
//!    stores the secret that it receives for the token in `secret`.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use raftwright_protocol::{Address, MembershipState};
use raftwright_replica::notice::Notice;
use tokio::time::sleep;

use crate::client::{Client, ClientOptions};
use crate::clients::join_tokens::redeem_join_token;
use crate::security::policy::Security;
use crate::{Changes, Failure, FailureClass, JoinToken, Membership, Secret, notice};

/// Delay between attempts to redeem a join token or to be added to the cluster.
const RETRY: Duration = Duration::from_secs(1);

/// Timeout for one attempt to be added to the cluster.
const ADD_MAX: Duration = Duration::from_secs(30);

/// Loads the node's secret from its secret file, or fetches it with the join token.
///
/// `is_new` means that the node has no data yet, and `is_alone` means that it is the only initial
/// member. If both are true and the node has no other source for a secret, a missing secret file is
/// created.
pub(crate) fn prepare_secret(
    security: &Security,
    join: Option<&JoinToken>,
    is_new: bool,
    is_alone: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let secret = &security.secret;
    let file = security.secret_file.as_deref();
    let has_other_source = join.is_some() || !secret.is_empty();
    // If the path cannot be examined, the other source is used. Without one, reading or creating
    // the file reports the error.
    let exists = file.is_some_and(Path::exists);
    if let Some(file) = file
        && (exists || !has_other_source)
    {
        if is_new && is_alone && !exists {
            create_unused_secret(file).map_err(|error| file_failure("create", file, error))?;
            notice::emit(&Notice::Fact(format!("created a secret in {}", file.display())));
        } else if matches!(file.try_exists(), Ok(false)) {
            let why = "the file does not exist, and only a new single-member cluster creates one. Copy \
                       it from another member, or create one secret and copy it to all members";
            return Err(file_failure("use the secret in", file, why));
        }
        read_into(secret, file)?;
    }
    match join {
        Some(token) => use_join_token(token, secret, file, is_new, is_cancelled),
        None => Ok(()),
    }
}

/// Fetches the cluster secret with a join token. If a new node already has a secret, checks that
/// the token belongs to the same cluster.
fn use_join_token(
    token: &JoinToken,
    secret: &Secret,
    file: Option<&Path>,
    is_new: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let received_secret = match file {
        Some(file) if secret.is_empty() || is_unused(file) => {
            let received_secret = redeem(token, is_cancelled)?;
            store_secret(&received_secret, file)
                .map_err(|error| file_failure("create", file, error))?;
            read_into(secret, file)?;
            Some(received_secret)
        }
        None if secret.is_empty() => {
            let what =
                "a node with a join token needs a secret file to store the cluster secret in";
            return Err(Failure::usage(what));
        }
        // The node already has a secret, so a rejected token is not an error. An earlier startup
        // may have used it up.
        _ if is_new => match redeem(token, is_cancelled) {
            Err(failure) if failure.class == FailureClass::JoinToken => None,
            redeemed => Some(redeemed?),
        },
        _ => None,
    };
    if let Some(received_secret) = received_secret
        && !secret.accepts(&received_secret)
    {
        let what = "the existing secret and the join token belong to different clusters";
        return Err(Failure::new(FailureClass::OtherSecret, what));
    }
    Ok(())
}

/// Loads `file` into `secret`. The update happens in place, because the application may hold a
/// clone of the `Secret` for its clients.
fn read_into(secret: &Secret, file: &Path) -> Result<(), Failure> {
    let read = Secret::read_for_server(file)
        .map_err(|why| file_failure("use the secret in", file, why))?;
    secret.replace_texts(&read);
    Ok(())
}

/// Saves the secret that was received for a join token.
///
/// If the file already holds the secret of a cluster, it is left unchanged. That can happen because
/// several nodes may share one secret file.
fn store_secret(received_secret: &Secret, file: &Path) -> io::Result<()> {
    if is_unused(file) {
        remove_if_exists(file)?;
        remove_if_exists(&unused_marker_path(file))?;
    }
    let stored = format!("saved the cluster secret in {}", file.display());
    match received_secret.save(file) {
        Ok(()) => notice::emit(&Notice::Fact(stored)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Returns `true` if `file` holds a generated secret that no cluster uses yet.
fn is_unused(file: &Path) -> bool {
    match (Secret::read(unused_marker_path(file)), Secret::read(file)) {
        (Ok(marker), Ok(secret)) => marker == secret,
        _ => false,
    }
}

/// Records that a cluster uses the secret in `file`, so that no join token can replace it.
pub(crate) fn mark_as_used(file: &Path) {
    if let Err(error) = remove_if_exists(&unused_marker_path(file)) {
        let marker = unused_marker_path(file);
        let what = format!(
            "cannot remove {}, so the secret is still marked as unused: {error}",
            marker.display()
        );
        notice::emit(&Notice::Warning(what));
    }
}

fn create_unused_secret(file: &Path) -> io::Result<()> {
    let secret = Secret::single(&Secret::create());
    let mark = unused_marker_path(file);
    // Write the marker first, so that a crash cannot leave an unused secret without its marker.
    remove_if_exists(&mark)?;
    secret.save(&mark)?;
    secret.save(file)
}

fn unused_marker_path(file: &Path) -> PathBuf {
    file.with_added_extension("unused")
}

/// Removes a file if it exists. It checks first, because on a read-only file system even the
/// removal of a missing file fails.
fn remove_if_exists(file: &Path) -> io::Result<()> {
    if file.try_exists()? { fs::remove_file(file) } else { Ok(()) }
}

pub(crate) fn file_failure(
    action: &str,
    file: &Path,
    why: impl Into<Box<dyn Error + Send + Sync>>,
) -> Failure {
    let why = why.into();
    let what = format!("cannot {action} {}: {why}", file.display());
    Failure::new(FailureClass::SecretFile, what).with_source(why)
}

/// Exchanges a join token for the cluster secret. Retries until the server that issued the token is
/// reachable.
fn redeem(token: &JoinToken, is_cancelled: &dyn Fn() -> bool) -> Result<Secret, Failure> {
    let mut is_logged = false;
    let why = loop {
        match redeem_join_token(token) {
            Ok(secret) => return Ok(secret),
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                break error.to_string();
            }
            Err(error) if !is_logged => {
                is_logged = true;
                let what = format!(
                    "waiting for {}, which created the join token: {error}",
                    token.server()
                );
                notice::emit(&Notice::Fact(what));
            }
            // The first failure was logged.
            Err(_) => {}
        }
        if is_cancelled() {
            let what = "startup was canceled while waiting for the server of the join token";
            return Err(Failure::new(FailureClass::Rejected, what));
        }
        thread::sleep(RETRY);
    };
    Err(Failure::new(FailureClass::JoinToken, format!("cannot use the join token: {why}")))
}

/// Asks the server that issued the join token to add the node at address `own`, and retries
/// until the node's membership changes.
///
/// Does nothing unless the node is new, so that a removed node does not add itself again.
pub(crate) async fn ask_to_be_added(
    token: JoinToken,
    own: Address,
    options: ClientOptions,
    mut changes: Changes<Membership>,
) {
    // The first item arrives once the node is listening.
    if changes.next().await.is_none_or(|first| first.state != MembershipState::New) {
        return;
    }
    let options = ClientOptions { timeout: ADD_MAX, ..options };
    let (client, driver) = Client::local([token.server().clone()], options);
    let ask = async {
        let mut logged = String::new();
        loop {
            if let Err(error) = client.add_member(&own).await
                && error.what != logged
            {
                let what = format!("not added to the cluster yet, retrying: {}", error.what);
                notice::emit(&Notice::Fact(what));
                logged = error.what;
            }
            sleep(RETRY).await;
        }
    };
    // It is safe to drop the request here, because the leader completes a membership change
    // that it has started.
    tokio::select! {
        biased;
        _ = changes.next() => {}
        () = ask => {}
        () = driver => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_missing_secret_says_how_to_get_one() {
        let dir = tempfile::tempdir().unwrap();
        let security =
            Security { secret_file: Some(dir.path().join("secret")), ..Security::default() };
        let failure = prepare_secret(&security, None, true, false, &|| false).unwrap_err();
        assert!(failure.what.contains("copy it to all members"), "{failure}");
    }
}
