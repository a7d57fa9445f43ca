//! Accepts an invitation, which `etcdctl member add` makes for a server that does not run yet.
//!
//! The new server asks to be added, with the rights of any client. If the members connected to the invited address
//! by themselves, another user of their machine could listen there and get all data.

use std::thread;
use std::time::Duration;

use raftwright::client::{Client, ClientOptions};
use raftwright::users::AdminCommand;
use raftwright::{ClientError, Node, block_on};
use raftwright_protocol::{Address, Changed, MemberChange, MemberName, MembershipState};
use raftwright_store::Store;

use super::joining::{ADD_MAX, RETRY};
use super::notices::Notices;
use crate::errors::Problem;
use crate::secret;

/// Time limit for the question whether this server is invited.
const QUESTION_MAX: Duration = Duration::from_secs(2);

/// Accepts an invitation as soon as the members have one for this server. After a restart, it does the steps that
/// are left.
pub(super) fn accept_when_invited(
    node: Node<Store>,
    members: Vec<Address>,
    own: Address,
    notices: Notices,
) -> Result<(), Problem> {
    let client = |timeout| {
        let options = ClientOptions { timeout, ..secret::client_options() };
        Client::new(members.clone(), options).map_err(|error| Problem::of_thread(&error))
    };
    let (asker, changer) = (client(QUESTION_MAX)?, client(ADD_MAX)?);
    let own = own.to_string();
    let wait = move || {
        let mut told = String::new();
        while !node.has_ended() {
            match find_step(&node, &asker, &own) {
                Some(Step::Done) => return,
                Some(Step::Accept { is_member, is_learner }) => {
                    match accept(&changer, &own, is_member, is_learner) {
                        Ok(true) => return,
                        Err(error) if error.what != told => {
                            notices.note(format!("invited, but not added yet: {}", error.what));
                            told = error.what;
                        }
                        Ok(false) | Err(_) => {}
                    }
                }
                None => {}
            }
            thread::sleep(RETRY);
        }
    };
    let spawned = thread::Builder::new().name("invitation".into()).spawn(wait);
    spawned.map(drop).map_err(|error| Problem::of_thread(&error))
}

enum Step {
    /// This server is a member without an invitation, or was removed.
    Done,
    Accept {
        is_member: bool,
        is_learner: bool,
    },
}

/// Returns the next step, or `None` if this server has to wait.
fn find_step(node: &Node<Store>, members: &Client, own: &str) -> Option<Step> {
    match node.status().wait().ok()?.membership_state {
        MembershipState::New => {
            let is_learner = *members.list_users(0).wait().ok()?.invitations.get(own)?;
            Some(Step::Accept { is_member: false, is_learner })
        }
        MembershipState::Member => {
            block_on(node.ready()).ok()?;
            let invited = node.users().whole_view().invitations.get(own).copied();
            Some(
                invited
                    .map_or(Step::Done, |is_learner| Step::Accept { is_member: true, is_learner }),
            )
        }
        MembershipState::Removed { .. } => Some(Step::Done),
    }
}

/// Adds this server, and ends its invitation. Returns `false` if it did not catch up. A learner is added like a
/// voter, and then gives up its vote: the members have no other way to get a learner.
fn accept(
    members: &Client,
    own: &str,
    is_member: bool,
    is_learner: bool,
) -> Result<bool, ClientError> {
    if !(is_member && is_learner) {
        let (changed, _) = members.change_members(MemberChange::Add(own.into())).wait()?;
        if matches!(changed, Changed::Undone { .. }) {
            return Ok(false);
        }
    }
    if is_learner {
        members.change_members(MemberChange::Demote(MemberName::Address(own.into()))).wait()?;
    }
    let (ended, _) = members.administer(AdminCommand::EndInvitation(own.into())).wait()?;
    // An open session only takes a place until it expires.
    let _closed = members.end_session().wait();
    Ok(ended.is_ok())
}
