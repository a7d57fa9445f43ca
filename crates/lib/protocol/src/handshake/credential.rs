//! Verifies that a remote server owns the data directory that it claims to have.
//!
//! Each data directory has an ID, called its *incarnation*. A directory normally contains a private
//! key, and its incarnation is derived from the hash of the public key. The cluster configuration
//! lists the incarnation of each member, so it also determines which key each member must have.
//! During the TLS handshake, the runtime checks that the remote server holds the private key, and
//! passes the result to the server as a [`Credential`].
//!
//! The incarnation of a restored directory is a plain number, because all machines must derive it from the
//! backup. Such a directory gets a key at its first startup, and the cluster records which one (see
//! [`crate::keyring`]). Directories that were created without TLS have no key.

use std::net::IpAddr;

use crate::users::UserId;

/// The first four bytes of every incarnation that is derived from a key.
const KEY_TAG: u32 = 0x6b65_7931;

/// The first four bytes of every incarnation that was created without TLS.
const NO_TLS_TAG: u32 = 0x6e6f_6b31;

/// Why a server that has not proved the cluster secret is not accepted as a member.
pub const LACKS_SECRET: &str = "a member with a cluster secret accepts only members with the same \
                                secret; check RAFT_SECRET and RAFT_SECRET_FILE on both servers";

/// The authenticated identity of the remote end of a connection: its key and its user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// The incarnation derived from the key that the remote end proved it holds. `None` if it was
    /// not asked for a key.
    pub key: Option<u128>,
    /// The authenticated user. Only [`UserId::ROOT`] and [`UserId::PEER`] may connect as a server.
    pub user: UserId,
    /// Set if members must prove the cluster secret, and the remote end has not. It may still be a
    /// client, such as a local user.
    pub lacks_secret: bool,
    /// The IP address of the remote end. It grants nothing, and only says who made a change.
    pub address: Option<IpAddr>,
}

impl Credential {
    /// Returns the credential of a server that has proved that it holds the key for `incarnation`.
    #[must_use]
    pub const fn of_key(incarnation: u128) -> Self {
        Self { key: Some(incarnation), user: UserId::ROOT, lacks_secret: false, address: None }
    }

    /// Returns `true` if the remote end may act as a server.
    #[must_use]
    pub const fn is_server(self) -> bool {
        matches!(self.user, UserId::ROOT | UserId::PEER) && !self.lacks_secret
    }

    /// Returns `true` if the remote end may connect as the server with this incarnation. Its user
    /// must be allowed to act as a server, and if the incarnation has a key, the remote end must
    /// hold that key.
    #[must_use]
    pub fn allows(self, incarnation: u128) -> bool {
        self.is_server() && (!has_key(incarnation) || self.key == Some(incarnation))
    }
}

/// Returns the incarnation of the data directory whose public key has this SHA-256 hash.
#[must_use]
pub fn incarnation_of_key(hash: &[u8; 32]) -> u128 {
    let mut bytes = [0; 16];
    bytes[..4].copy_from_slice(&KEY_TAG.to_be_bytes());
    bytes[4..].copy_from_slice(&hash[4..16]);
    u128::from_be_bytes(bytes)
}

/// Returns `true` if this incarnation is derived from a key.
#[must_use]
pub const fn has_key(incarnation: u128) -> bool {
    (incarnation >> 96) as u32 == KEY_TAG
}

/// Returns `true` if the directory with this incarnation was restored, and so gets its key at its first
/// startup.
#[must_use]
pub const fn gets_key_later(incarnation: u128) -> bool {
    !has_key(incarnation) && (incarnation >> 96) as u32 != NO_TLS_TAG
}

/// Returns the incarnation for a new data directory that is created without TLS.
#[must_use]
pub const fn incarnation_without_key(random: u128) -> u128 {
    (NO_TLS_TAG as u128) << 96 | random >> 32
}
