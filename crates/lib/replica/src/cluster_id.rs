//! Derives the ID of a new cluster from its initial members. Both bootstrap and disaster recovery
//! use this.

use raftwright_protocol::bootstrap::InitialMember;
use xxhash_rust::xxh3::Xxh3;

/// Domain separation prefix. It keeps this hash distinct from other hashes and from other versions
/// of this hash.
const CLUSTER_ID_DOMAIN: &[u8] = b"raft cluster id, version 1\0";

/// Computes a cluster ID by hashing the addresses and incarnations (data directory IDs) of the
/// initial members. Both lists are sorted first, so the result does not depend on the order of the
/// members.
#[must_use]
pub fn cluster_id(initial_members: &[InitialMember]) -> u128 {
    let mut addresses: Vec<&str> = initial_members.iter().map(|m| m.address.as_str()).collect();
    let mut incarnations: Vec<u128> = initial_members.iter().map(|m| m.incarnation).collect();
    addresses.sort_unstable();
    incarnations.sort_unstable();

    let mut hash = Xxh3::new();
    hash.update(CLUSTER_ID_DOMAIN);
    hash.update(&(initial_members.len() as u64).to_le_bytes());
    for address in addresses {
        hash.update(&(address.len() as u64).to_le_bytes());
        hash.update(address.as_bytes());
    }
    for incarnation in incarnations {
        hash.update(&incarnation.to_be_bytes());
    }
    hash.digest128()
}
