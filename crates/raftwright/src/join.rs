//! How a node gets the secret of its cluster, and joins it with a join token.
//!
//! A node that other machines can reach needs a secret before it is known whether it will create a cluster or join
//! one. A join token may replace such a secret, but never that of a cluster. So a copy next to the file marks the
//! secret as unused, until a node becomes a member with it.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use raftwright_protocol::{Address, MembershipState};
use raftwright_server::notice::Notice;
use tokio::time::sleep;

use crate::client::{Client, ClientOptions, redeem_join_token};
use crate::notice;
use crate::security::policy::Security;
use crate::{Changes, Failure, FailureClass, JoinToken, Membership, Secret};

/// Pause between two attempts to use a join token, or to be added.
const RETRY: Duration = Duration::from_secs(1);

/// Time limit for one attempt to be added.
const ADD_MAX: Duration = Duration::from_secs(30);

/// How a node is to join a cluster.
#[derive(Debug)]
pub(crate) struct Join {
    pub(crate) token: JoinToken,
    pub(crate) as_learner: bool,
}

/// Fills the secret of a node from its file or with its join token. `is_new` says that it has no data yet, and
/// `is_alone` that it is the only initial member: then it creates a secret if the file is missing.
pub(crate) fn prepare_secret(
    security: &Security,
    join: Option<&Join>,
    is_new: bool,
    is_alone: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<(), Failure> {
    let secret = &security.secret;
    let file = security.secret_file.as_deref();
    let has_other_source = join.is_some() || !secret.is_empty();
    if let Some(file) = file
        && (file.exists() || !has_other_source)
    {
        if is_new && is_alone && !file.exists() {
            create_unused_secret(file).map_err(|error| file_failure("create", file, error))?;
            notice::emit(&Notice::Fact(format!("created a secret in {}", file.display())));
        }
        read_into(secret, file)?;
    }
    match join {
        Some(join) => use_join_token(&join.token, secret, file, is_new, is_cancelled),
        None => Ok(()),
    }
}

/// Gets the secret of the cluster with a join token. A new node that has one already checks that it is the same.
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
            let what = "a node with a join token needs a file for the secret of the cluster";
            return Err(Failure::usage(what));
        }
        // The join token may have been used before.
        _ if is_new => match redeem(token, is_cancelled) {
            Err(failure) if failure.class == FailureClass::JoinToken => None,
            redeemed => Some(redeemed?),
        },
        _ => None,
    };
    if received_secret.is_some_and(|received_secret| !secret.accepts(&received_secret)) {
        let what = "this user has the secret of another cluster than that of the join token";
        return Err(Failure::new(FailureClass::OtherSecret, what));
    }
    Ok(())
}

/// Changes a secret in place, because the program may have a clone for its clients.
fn read_into(secret: &Secret, file: &Path) -> Result<(), Failure> {
    let read =
        Secret::read_root(file).map_err(|why| file_failure("use the secret in", file, why))?;
    secret.replace_texts(&read);
    Ok(())
}

/// Stores the secret that a join token gave, unless the file has that of a cluster by now: nodes may share it.
fn store_secret(received_secret: &Secret, file: &Path) -> io::Result<()> {
    if is_unused(file) {
        remove_if_exists(file)?;
        remove_if_exists(&unused_marker_path(file))?;
    }
    let stored = format!("the secret of the cluster is now in {}", file.display());
    match received_secret.save(file) {
        Ok(()) => notice::emit(&Notice::Fact(stored)),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

fn is_unused(file: &Path) -> bool {
    matches!((Secret::read(unused_marker_path(file)), Secret::read(file)), (Ok(mark), Ok(secret)) if mark == secret)
}

/// Makes the secret in this file that of a cluster, which no join token replaces.
pub(crate) fn mark_as_used(file: &Path) {
    if let Err(error) = remove_if_exists(&unused_marker_path(file)) {
        notice::emit(&Notice::Warning(format!("the secret is still marked as unused: {error}")));
    }
}

fn create_unused_secret(file: &Path) -> io::Result<()> {
    let secret = Secret::single(&Secret::create());
    let mark = unused_marker_path(file);
    // The mark comes first, so that a crash leaves no secret without it.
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
    if file.exists() { fs::remove_file(file) } else { Ok(()) }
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

/// Uses a join token, as soon as its server can be reached. Returns the secret of the cluster.
fn redeem(token: &JoinToken, is_cancelled: &dyn Fn() -> bool) -> Result<Secret, Failure> {
    let mut is_logged = false;
    let why = loop {
        match redeem_join_token(token) {
            Ok(secret) if secret.user().is_root() => return Ok(secret),
            Ok(_) => break "it is for a user, and not for a server".into(),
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
            Err(_) => {}
        }
        if is_cancelled() {
            let what = "the start was cancelled before the server of the join token answered";
            return Err(Failure::new(FailureClass::Refused, what));
        }
        thread::sleep(RETRY);
    };
    Err(Failure::new(FailureClass::JoinToken, format!("cannot use the join token: {why}")))
}

impl Join {
    /// Asks the server of the join token to add the node at `own`, for as long as that node is new. So one that was
    /// removed is not added again.
    pub(crate) async fn ask_to_be_added(
        self,
        own: Address,
        options: ClientOptions,
        mut changes: Changes<Membership>,
    ) {
        // The first membership arrives once the node listens.
        if changes.next().await.is_none_or(|first| first.state != MembershipState::New) {
            return;
        }
        let options = ClientOptions { timeout: ADD_MAX, ..options };
        let (client, driver) = Client::local([self.token.server().clone()], options);
        let ask = async {
            let mut logged = String::new();
            loop {
                let added = if self.as_learner {
                    client.add_learner(&own)
                } else {
                    client.add_member(&own)
                };
                if let Err(error) = added.await
                    && error.what != logged
                {
                    notice::emit(&Notice::Fact(format!("not added yet: {}", error.what)));
                    logged = error.what;
                }
                sleep(RETRY).await;
            }
        };
        // The leader goes on with a change that has begun.
        tokio::select! {
            biased;
            _ = changes.next() => {}
            () = ask => {}
            () = driver => {}
        }
    }
}
