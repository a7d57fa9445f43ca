//! Joins a cluster with a ticket, which the first server of a new cluster creates.

use std::io::{self, ErrorKind};
use std::thread;
use std::time::Duration;

use raft_node::client::{Client, ClientOptions, redeem_ticket};
use raft_node::{Node, Secret};
use raft_protocol::{Address, MembershipState};
use raft_store::Store;

use super::notices::Notices;
use super::{ServerOptions, thread_problem};
use crate::commands::ticket::{TICKET_VALID, Ticket, ticket_problem, wait_for};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::secret;
use crate::select::Selection;

/// Pause between two attempts to use a ticket, or to be added.
pub(super) const RETRY: Duration = Duration::from_secs(1);

/// Time limit for one attempt to be added.
pub(super) const ADD_MAX: Duration = Duration::from_secs(30);

/// Returns the address of a server that joins the cluster of a ticket.
pub(super) fn select_address(ticket: &Ticket, listen: &Address) -> Result<Selection, Problem> {
    if listen.is_hostless() && !ticket.server.is_loopback() {
        let what = format!("the other members are on other machines, and cannot reach {listen}");
        return Err(Problem::usage(what).hint(format!(
            "name this machine, as the others do: --listen HOST:{}",
            listen.port()
        )));
    }
    Ok(Selection::Joiner(listen.clone()))
}

/// Returns `true` if a new server with these options creates a cluster that other machines can reach.
pub(super) fn creates_reachable_cluster(options: &ServerOptions) -> bool {
    let open = options.tuning.bind.as_ref().unwrap_or(&options.listen);
    let is_alone = options.cluster.is_none() && options.join.is_none();
    is_alone && !options.tuning.insecure && !open.is_loopback()
}

/// Loads the secret of the cluster. A new server first gets it with its ticket, or creates it for a new
/// cluster.
pub(super) fn prepare_secret(
    options: &ServerOptions,
    is_new: bool,
    notices: &Notices,
) -> Result<(), Problem> {
    let named = options.secret_file.as_deref();
    let is_set = secret::is_set(named);
    let text = match &options.join {
        Some(ticket) if is_new => use_ticket(ticket, is_set, notices)?,
        None if is_new && !is_set && creates_reachable_cluster(options) => Some(Secret::create()),
        _ => None,
    };
    if let Some(text) = text {
        let file = secret::file_to_create(named)?;
        if !is_set {
            let created = secret::create_file(&file, &text);
            created.map_err(|error| secret::creation_problem(&file, &error))?;
            notices.note(format!("the secret of the cluster is now in {}", file.display()));
        } else if Secret::parse(&text).ok() != Some(secret::find(named)?) {
            let what = "this user has the secret of another cluster than that of the ticket";
            return Err(Problem::new(Exit::Identity, what)
                .hint("choose another file for the secret of this one: --secret-file FILE"));
        }
    }
    secret::load(named)
}

/// Uses a ticket, as soon as its server can be reached. Returns the secret of the cluster; `None` if the
/// ticket was used before, and this server has a secret.
fn use_ticket(ticket: &Ticket, is_set: bool, notices: &Notices) -> Result<Option<String>, Problem> {
    let mut is_told = false;
    loop {
        match wait_for(redeem_ticket(&ticket.text)) {
            Ok((text, _)) => return Ok(Some(text)),
            Err(error) if error.kind() == ErrorKind::PermissionDenied && is_set => return Ok(None),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::InvalidInput | ErrorKind::PermissionDenied
                ) =>
            {
                return Err(ticket_problem(&error));
            }
            Err(error) if !is_told => {
                is_told = true;
                let server = &ticket.server;
                notices.note(format!("waiting for {server}, which created the ticket: {error}"));
            }
            Err(_) => {}
        }
        thread::sleep(RETRY);
    }
}

/// Notes the command with which others can join a new cluster.
pub(super) fn offer_ticket(node: &Node<Store>, own: &Address, notices: &Notices) {
    if let Some(ticket) = node.create_ticket(2, TICKET_VALID) {
        notices.note(format!(
            "to add two servers within an hour, run on each: RAFT_JOIN='{ticket}' raft server \
             --listen HOST:{}",
            own.port()
        ));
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
            status.map_or(true, |status| status.standing == MembershipState::New)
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
    spawned.map(drop).map_err(|error: io::Error| thread_problem(&error))
}

fn ask_once(member: &Address, own: &Address) -> Result<(), String> {
    let options = ClientOptions { timeout: ADD_MAX, ..secret::client_options() };
    let client = Client::new([member.clone()], options).map_err(|error| error.to_string())?;
    client.add_member(own).wait().map(drop).map_err(|error| error.what)
}
