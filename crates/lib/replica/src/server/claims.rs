//! Address claims: evidence that another cluster has a member at this server's address, or at the
//! address of one of its peers.
//!
//! Members never stop dialing each other. A server that has lost its data is therefore dialed by
//! its old cluster within seconds, and two clusters that share an address keep dialing each other.
//! Each such contact is recorded as a claim, which expires unless it is repeated.
//!
//! A claim prevents a server from creating a cluster by itself, and appears in the status. It never
//! stops a member, because addresses are reused and any host can make a claim.

use std::collections::BTreeMap;

use raftwright_core::Time;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::hello::{Hello, PeerIdentity, Role};
use raftwright_protocol::{Address, AddressClaim, fill};

use super::dials::evidence_lifetime;

/// Maximum number of claims to keep. Beyond this limit, the oldest claim is evicted.
const CLAIMS_MAX: usize = 16;

/// The unexpired address claims that one server has seen.
#[derive(Debug)]
pub(super) struct Claims {
    /// Expiry time of each claim.
    expires_at: BTreeMap<AddressClaim, Time>,
    /// How long a claim remains valid, in milliseconds.
    lifetime: u64,
    own: PeerIdentity,
}

impl Claims {
    /// Creates an empty set of claims for the server `own`. `election_timeout` is in milliseconds.
    pub(super) const fn new(own: PeerIdentity, election_timeout: u64) -> Self {
        Self { expires_at: BTreeMap::new(), lifetime: evidence_lifetime(election_timeout), own }
    }

    /// Records a claim if this hello comes from a member of another cluster that expects one of its
    /// peers at this address.
    pub(super) fn note_hello(&mut self, now: Time, credential: Credential, hello: &Hello) {
        let Hello { role, from, to, .. } = hello;
        let (Some(cluster), Ok(by)) = (from.cluster, from.address.parse::<Address>()) else {
            return;
        };
        // A cluster also dials a new server that it has just added. That is not a claim.
        let is_added = self.own.cluster.is_none() && to.matches(&self.own);
        // The rejection of this hello stops a member of a replaced cluster.
        let is_replaced = self.own.lineage.replaced.contains(&cluster);
        if *role == Role::Peer && credential.allows(from.incarnation) && !is_added && !is_replaced {
            let (address, by) = (self.own.address.clone(), by.to_string());
            let is_related = self.own.is_related_to(from);
            self.record(
                now,
                fill!(AddressClaim { address, cluster, by, is_related, member: to.id }),
            );
        }
    }

    /// Records that a member of `cluster` with a different cluster secret dialed this server from
    /// the IP address `by`.
    pub(super) fn note_denied_member(&mut self, now: Time, cluster: u128, by: String) {
        let address = self.own.address.clone();
        let is_related = self.own.lineage.predecessors.contains(&cluster);
        self.record(now, fill!(AddressClaim { address, cluster, by, is_related, member: None }));
    }

    /// Records that `other` responded at the address of one of this server's peers.
    pub(super) fn note_answer(&mut self, now: Time, other: &PeerIdentity, address: String) {
        let Some(cluster) = other.cluster else { return };
        let (by, is_related) = (address.clone(), self.own.is_related_to(other));
        self.record(now, fill!(AddressClaim { address, cluster, by, is_related }));
    }

    /// Adds or renews a claim, unless it comes from this server's own cluster.
    fn record(&mut self, now: Time, claim: AddressClaim) {
        if Some(claim.cluster) == self.own.cluster {
            return;
        }
        self.expires_at.insert(claim, now + self.lifetime);
        if self.expires_at.len() > CLAIMS_MAX
            && let Some((oldest, _)) = self.expires_at.iter().min_by_key(|(_, end)| **end)
        {
            self.expires_at.remove(&oldest.clone());
        }
    }

    /// Drops the claims that were not repeated in time.
    pub(super) fn expire(&mut self, now: Time) {
        self.expires_at.retain(|_, end| now < *end);
    }

    /// Returns the claims, sorted.
    pub(super) fn iter(&self) -> impl Iterator<Item = &AddressClaim> {
        self.expires_at.keys()
    }
}
