//! Address claims: evidence that another cluster has a member at the address of this server, or of
//! one of its peers.
//!
//! Members never stop dialling each other. So a server that has lost its data hears from its old cluster within
//! seconds, and two clusters that share an address keep dialling each other. A claim expires unless it is repeated.
//!
//! A claim prevents the creation of a cluster, and is shown in the status. In general it does not stop a member: a
//! member cannot tell which of two clusters is the right one, and any host can make a claim. The exception is a
//! server that has created a cluster of one by itself, and gets a hello from a trusted peer.

use std::collections::BTreeMap;

use raftwright_core::Time;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Hello, PeerIdentity, Role};
use raftwright_protocol::{Address, AddressClaim, fill};

use super::dials::redial_time_max;
use crate::notice::Notice;

/// Number of claims that are kept. A further one replaces the oldest.
const CLAIMS_MAX: usize = 16;

/// The recent claims of other clusters at one server.
#[derive(Debug)]
pub(super) struct Claims {
    /// Time at which each claim ends.
    ends: BTreeMap<AddressClaim, Time>,
    /// Milliseconds for which a claim counts.
    lifetime: u64,
    own: PeerIdentity,
}

/// Returns the warning for a server that was to create a cluster of one, but whose address the member `by` claims.
/// `consequence` says what the server does instead.
pub(super) fn former_cluster_notice(consequence: &str, by: &str) -> Notice {
    Notice::Warning(format!(
        "this server {consequence}: {by} belongs to another cluster, which has a member at this address; remove that \
         member there, add it again, and start this server with an empty data directory and the cluster state \
         `existing`; if that cluster is obsolete, stop its members and restart this server"
    ))
}

impl Claims {
    /// Creates an empty list for the server `own`. The election timeout is in milliseconds.
    pub(super) const fn new(own: PeerIdentity, election_timeout: u64) -> Self {
        // A claim lasts for two redial intervals, so that it survives one lost dial.
        Self { ends: BTreeMap::new(), lifetime: 2 * redial_time_max(election_timeout), own }
    }

    /// Records a claim if this hello comes from a member of another cluster, which takes this
    /// server for one of its peers. Returns `true` in that case.
    pub(super) fn note_hello(&mut self, now: Time, credential: Credential, hello: &Hello) -> bool {
        let Hello { role, from, to, .. } = hello;
        let (Some(cluster), Ok(by)) = (from.cluster, from.address.parse::<Address>()) else {
            return false;
        };
        // A cluster also dials a new server that it has just added. That is not a claim.
        let is_added = self.own.cluster.is_none() && to.matches(&self.own);
        let is_claim = *role == Role::Peer && credential.allows(from.incarnation) && !is_added;
        if is_claim {
            let address = self.own.address.clone();
            let by = by.to_string();
            self.record(now, fill!(AddressClaim { address, cluster, by, member: to.id }));
        }
        is_claim && Some(cluster) != self.own.cluster
    }

    /// Records that a member of `cluster` dialled this server from the IP address `by`, with another secret.
    pub(super) fn note_denied_member(&mut self, now: Time, cluster: u128, by: String) {
        let address = self.own.address.clone();
        self.record(now, fill!(AddressClaim { address, cluster, by, member: None }));
    }

    /// Records that a member of `cluster` answers at the address of one of this server's peers.
    pub(super) fn note_answer(&mut self, now: Time, cluster: u128, address: String) {
        let by = address.clone();
        self.record(now, fill!(AddressClaim { address, cluster, by, member: None }));
    }

    fn record(&mut self, now: Time, claim: AddressClaim) {
        if Some(claim.cluster) == self.own.cluster {
            return;
        }
        self.ends.insert(claim, now + self.lifetime);
        if self.ends.len() > CLAIMS_MAX
            && let Some((oldest, _)) = self.ends.iter().min_by_key(|(_, end)| **end)
        {
            self.ends.remove(&oldest.clone());
        }
    }

    /// Drops the claims that were not repeated in time.
    pub(super) fn expire(&mut self, now: Time) {
        self.ends.retain(|_, end| now < *end);
    }

    /// Returns the claims, sorted.
    pub(super) fn iter(&self) -> impl Iterator<Item = &AddressClaim> {
        self.ends.keys()
    }
}
