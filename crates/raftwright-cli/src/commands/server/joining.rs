//! Joins a cluster with a join token, and provides the secret of a new server.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;
use std::{iter, thread};

use raftwright::client::{Client, ClientOptions, redeem_join_token};
use raftwright::{Leadership, Node, PeerTrust, Secret, block_on};
use raftwright_protocol::{Address, MembershipState};
use raftwright_store::Store;

use super::args::ServerArgs;
use super::notices::Notices;
use super::unused_secret::UnusedSecret;
use crate::commands::join_token::{JoinToken, join_token_problem, wait_for};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::select::Selection;
use crate::secret;

/// Pause between two attempts to use a join token, or to be added.
const RETRY: Duration = Duration::from_secs(1);

/// Time limit for one attempt to be added.
const ADD_MAX: Duration = Duration::from_secs(30);

/// Returns the address of a server that joins the cluster of a join token.
pub(super) fn select_address(
    join_token: &JoinToken,
    listen: &Address,
) -> Result<Selection, Problem> {
    if listen.is_hostless() && !join_token.server.is_loopback() {
        let what = format!("the other members are on other machines, and cannot reach {listen}");
        return Err(Problem::usage(what).hint(format!(
            "name this machine, as the others do: --listen HOST:{}",
            listen.port()
        )));
    }
    Ok(Selection::Joiner(listen.clone()))
}

/// Returns `true` if these options name no other server.
pub(super) const fn is_alone(args: &ServerArgs) -> bool {
    args.cluster.is_none() && args.join.is_none()
}

/// Returns `true` if other machines may reach a server with these options.
pub(super) fn is_reachable(args: &ServerArgs) -> bool {
    !args.tuning.bind.iter().chain([&args.listen]).all(Address::is_loopback)
}

/// Loads the secret of the cluster. A server without one first gets it with its join token, or creates it if it
/// may become the first server of a cluster. Returns the secret if no cluster uses it yet.
pub(super) fn prepare_secret(
    args: &ServerArgs,
    named: Option<&Path>,
    is_new: bool,
    notices: &Notices,
) -> Result<Option<UnusedSecret>, Problem> {
    let mut unused = UnusedSecret::find(named);
    let is_set = secret::is_set(named) && unused.is_none();
    let needs_secret =
        matches!(secret::PEERS.get(), None | Some(PeerTrust::Secret)) && !args.tuning.insecure;
    let may_be_first = is_alone(args) && is_reachable(args) && needs_secret;
    if let Some(join_token) = args.join.as_ref().filter(|_| is_new || !is_set) {
        if let Some(text) = use_join_token(join_token, is_set, notices)? {
            unused.take().map(UnusedSecret::discard).transpose()?;
            store_secret(&text, named, notices)?;
        }
    } else if is_new && may_be_first && !secret::is_set(named) {
        let file = secret::file_to_create(named)?;
        unused = Some(UnusedSecret::create(file.clone())?);
        notices.note(format!("created a secret in {}", file.display()));
    }
    secret::load(named)?;
    Ok(unused)
}

/// Stores the secret that a join token gave, unless this user has it already.
fn store_secret(text: &str, named: Option<&Path>, notices: &Notices) -> Result<(), Problem> {
    if !secret::is_set(named) {
        let file = secret::file_to_create(named)?;
        secret::create_file(&file, text)
            .map_err(|error| secret::creation_problem(&file, &error))?;
        notices.note(format!("the secret of the cluster is now in {}", file.display()));
    } else if Secret::parse(text).ok() != Some(secret::find(named)?) {
        let what = "this user has the secret of another cluster than that of the join token";
        return Err(Problem::new(Exit::Identity, what)
            .hint("choose another file for the secret of this one: --secret-file FILE"));
    }
    Ok(())
}

/// Marks the secret as that of a cluster, as soon as the node knows a leader.
pub(super) fn keep_secret_once_member(
    node: &Node<Store>,
    secret: UnusedSecret,
    notices: Notices,
) -> Result<(), Problem> {
    let mut changes = node.leadership();
    let wait = move || {
        let mut changes = iter::from_fn(|| block_on(changes.next()));
        if changes.any(|leadership| leadership != Leadership::Unknown)
            && let Err(error) = secret.keep()
        {
            notices.note(format!("warning: the secret is still marked as unused: {error}"));
        }
    };
    let spawned = thread::Builder::new().name("secret".into()).spawn(wait);
    spawned.map(drop).map_err(|error| Problem::of_thread(&error))
}

/// Uses a join token, as soon as its server can be reached. Returns the secret of the cluster; `None` if the
/// join token was used before, and this server has a secret.
fn use_join_token(
    join_token: &JoinToken,
    is_set: bool,
    notices: &Notices,
) -> Result<Option<String>, Problem> {
    let mut is_told = false;
    loop {
        match wait_for(redeem_join_token(&join_token.text)) {
            Ok((text, _)) => return Ok(Some(text)),
            Err(error) if error.kind() == ErrorKind::PermissionDenied && is_set => return Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::InvalidInput | ErrorKind::PermissionDenied
                ) =>
            {
                return Err(join_token_problem(&error));
            }
            Err(error) if !is_told => {
                is_told = true;
                let server = &join_token.server;
                notices
                    .note(format!("waiting for {server}, which created the join token: {error}"));
            }
            Err(_) => {}
        }
        thread::sleep(RETRY);
    }
}

/// Asks a member to add this server, until it belongs to the cluster. A server that was removed is not
/// added again.
pub(super) fn ask_to_be_added(
    node: Node<Store>,
    member: Address,
    own: Address,
    notices: Notices,
) -> Result<(), Problem> {
    let ask = move || {
        let mut told = String::new();
        // The node does not answer before it listens.
        let is_new = || {
            let status = node.status().wait();
            status.map_or(true, |status| status.membership_state == MembershipState::New)
        };
        while is_new() {
            if let Err(error) = ask_once(&member, &own)
                && error != told
            {
                notices.note(format!("not added yet: {error}"));
                told = error;
            }
            thread::sleep(RETRY);
        }
    };
    let spawned = thread::Builder::new().name("join".into()).spawn(ask);
    spawned.map(drop).map_err(|error: io::Error| Problem::of_thread(&error))
}

fn ask_once(member: &Address, own: &Address) -> Result<(), String> {
    let options = ClientOptions { timeout: ADD_MAX, ..secret::client_options() };
    let client = Client::new([member.clone()], options).map_err(|error| error.to_string())?;
    client.add_member(own).wait().map(drop).map_err(|error| error.what)
}
