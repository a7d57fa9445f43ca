//! Makes a node with [`ClusterState::Auto`](crate::ClusterState::Auto) a member of its cluster
//! without an operator.
//!
//! The node sends the same requests as an operator would, authenticated with the cluster secret. The
//! leader therefore applies its usual rules: it needs a responsive quorum, makes one change at a time,
//! and gives the node a vote only after it has caught up.
//!
//! | the cluster has at the node's address | request |
//! |---|---|
//! | no member | add |
//! | a voter that the leader cannot reach, because its data directory is lost | replace |
//! | such a learner | remove, and then add |
//! | a member that the leader can reach | none, because another server is using the address |

use std::time::Duration;

use raftwright_protocol::{Address, MemberChange, MemberName, MembersView, MembershipState};
use raftwright_server::notice::Notice;
use tokio::time::sleep;

use crate::client::{Client, ClientOptions};
use crate::{Changes, Membership, notice};

/// Delay between two attempts.
const RETRY: Duration = Duration::from_secs(1);

/// How long a node that is removed while it runs stays out of the cluster. A deployment tool that
/// scales the cluster down deletes the server during this time.
const REJOIN_DELAY: Duration = Duration::from_secs(60);

/// Asks the cluster of `others` to add the node at `own` whenever that node is not a member. Returns
/// when the node stops.
pub(crate) async fn run(
    own: Address,
    others: Vec<Address>,
    options: ClientOptions,
    mut changes: Changes<Membership>,
) {
    let (client, driver) = Client::local(others, options);
    let follow_membership = async {
        let mut delay = RETRY;
        let mut current = changes.next().await;
        while let Some(membership) = current {
            if membership.state == MembershipState::Member {
                delay = REJOIN_DELAY;
                current = changes.next().await;
                continue;
            }
            // It is safe to drop a request here, because the leader completes a membership change that
            // it has started.
            current = tokio::select! {
                next = changes.next() => next,
                never = keep_asking(&client, own.to_string(), delay) => never,
            };
        }
    };
    tokio::select! {
        () = follow_membership => {}
        () = driver => {}
    }
}

async fn keep_asking(client: &Client, own: String, first_delay: Duration) -> ! {
    let mut logged = Vec::new();
    let mut log = |what: String| {
        if !logged.contains(&what) && logged.len() < 16 {
            notice::emit(&Notice::Fact(what.clone()));
            logged.push(what);
        }
    };
    sleep(first_delay).await;
    loop {
        match client.members().await.map(|view| next_change(&own, &view)) {
            Ok(Ok(change)) => {
                log(format!("asking the cluster to {change}"));
                if let Err(error) = client.change_members(change).await {
                    log(format!("not a member yet, retrying: {}", error.what));
                }
            }
            Ok(Err(why)) => log(format!("not a member yet: {why}")),
            Err(error) => log(format!(
                "not a member yet: no other server has a leader, or none accepts this one: {}",
                error.what
            )),
        }
        sleep(RETRY).await;
    }
}

/// Returns the change that brings the server at `own` closer to membership, or the reason to wait.
fn next_change(own: &str, view: &MembersView) -> Result<MemberChange, String> {
    if let Some(job) = &view.job {
        return Err(format!("waiting for a membership change to finish ({job})"));
    }
    let Some(old) = view.members.iter().find(|row| row.address == own) else {
        return Ok(MemberChange::Add(own.into()));
    };
    let name = MemberName::Id(old.id);
    if old.connected {
        Err(format!("the leader is still connected to member {} at this address", old.id))
    } else if old.voter {
        Ok(MemberChange::Replace { old: name, new: own.into() })
    } else {
        Ok(MemberChange::Remove(name))
    }
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::{MemberRow, NodeId, fill};

    use super::*;

    #[test]
    fn only_a_member_that_the_leader_cannot_reach_is_replaced() {
        let change = |own, voter, connected| {
            let row = fill!(MemberRow { id: NodeId(2), address: "b:1".into(), voter, connected });
            next_change(own, &fill!(MembersView { members: vec![row] }))
        };
        let old = MemberName::Id(NodeId(2));
        assert_eq!(change("c:1", true, true), Ok(MemberChange::Add("c:1".into())));
        assert_eq!(change("b:1", false, false), Ok(MemberChange::Remove(old.clone())));
        assert_eq!(
            change("b:1", true, false),
            Ok(MemberChange::Replace { old, new: "b:1".into() })
        );
        assert!(change("b:1", true, true).is_err() && change("b:1", false, true).is_err());
    }
}
