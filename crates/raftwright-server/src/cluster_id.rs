//! The id of a cluster. A bootstrap and a recovery both derive it from the initial members.

use raftwright_protocol::bootstrap::InitialMember;
use xxhash_rust::xxh3::Xxh3;

/// Prefix of the hashed bytes. It keeps this hash distinct from other hashes, and from other versions of this one.
const CLUSTER_ID_DOMAIN: &[u8] = b"raft cluster id, version 1\0";

/// Computes the id of a cluster: a hash of the initial members' sorted addresses and their sorted
/// incarnations.
#[must_use]
pub fn cluster_id(initial_members: &[InitialMember]) -> u128 {
    let mut addresses: Vec<&str> = initial_members.iter().map(|f| f.address.as_str()).collect();
    let mut incarnations: Vec<u128> = initial_members.iter().map(|f| f.incarnation).collect();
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
