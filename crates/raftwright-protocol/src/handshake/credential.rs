//! Proof of identity of the other end of a connection.
//!
//! A data directory contains a private key, and its incarnation is the hash of the public key. So the
//! configuration of a cluster, which contains the incarnation of each member, also says which key
//! each member has. The runtime checks during the TLS handshake that the other end has the private
//! key, and passes the result to the server as a [`Credential`].
//!
//! Directories that were restored from a snapshot, or created without TLS, have no such key.
//! Their incarnations are plain numbers, which nothing can prove.

use crate::users::UserId;

/// First four bytes of each incarnation that is the hash of a key.
const KEY_TAG: u32 = 0x6b65_7931;

/// First four bytes of each incarnation that a program without TLS has created.
const NO_TLS_TAG: u32 = 0x6e6f_6b31;

/// Key that the other end of a connection proved to have, and its user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// Incarnation that belongs to the key that the other end has; `None` if it was not asked for one.
    pub key: Option<u128>,
    /// User of the connection. Only [`UserId::ROOT`] and [`UserId::PEER`] may be a server.
    pub user: UserId,
}

impl Credential {
    /// Returns the credential of a server that proved to have the key of this incarnation.
    #[must_use]
    pub const fn of_key(incarnation: u128) -> Self {
        Self { key: Some(incarnation), user: UserId::ROOT }
    }

    /// Returns `true` if the server at the other end may have this incarnation: it has the key for
    /// it, or there is no key for it.
    #[must_use]
    pub fn allows(self, incarnation: u128) -> bool {
        matches!(self.user, UserId::ROOT | UserId::PEER)
            && (!has_key(incarnation) || self.key == Some(incarnation))
    }
}

/// Returns the incarnation of the data directory whose public key has this SHA-256 hash.
#[must_use]
pub fn incarnation_of_key(hash: &[u8; 32]) -> u128 {
    let [_, _, _, _, rest @ ..] = *hash;
    let mut bytes = [0; 16];
    let (tag, part) = bytes.split_at_mut(4);
    tag.copy_from_slice(&KEY_TAG.to_be_bytes());
    part.copy_from_slice(&rest[..12]);
    u128::from_be_bytes(bytes)
}

/// Returns `true` if a key belongs to this incarnation.
#[must_use]
pub const fn has_key(incarnation: u128) -> bool {
    (incarnation >> 96) as u32 == KEY_TAG
}

/// Returns the incarnation of a new data directory of a program without TLS.
#[must_use]
pub const fn incarnation_without_key(random: u128) -> u128 {
    (NO_TLS_TAG as u128) << 96 | random >> 32
}

/// Returns `true` if a restore has created the directory with this incarnation, and not the start of a server.
#[must_use]
pub const fn is_restored(incarnation: u128) -> bool {
    !matches!((incarnation >> 96) as u32, KEY_TAG | NO_TLS_TAG)
}
