//! Encryption, authentication and access control for new connections.
//!
//! Start with `policy`, which decides who may connect, and `handshake`, which authenticates both
//! ends.

// Without the `tls` feature, secrets can be read but are never used.
#![cfg_attr(not(feature = "tls"), allow(dead_code))]

pub(crate) mod join_tokens;
pub(crate) mod local_secret;
pub(crate) mod local_users;
pub(crate) mod policy;
pub(crate) mod secret;

#[cfg(feature = "tls")]
pub(crate) mod certificates;
#[cfg(feature = "tls")]
pub(crate) mod cipher_suites;
#[cfg(feature = "tls")]
pub(crate) mod handshake;
#[cfg(feature = "tls")]
pub(crate) mod peers;
#[cfg(feature = "tls")]
mod proofs;
#[cfg(feature = "tls")]
pub(crate) mod tls;
#[cfg(feature = "tls")]
pub(crate) mod x509;

#[cfg(not(feature = "tls"))]
pub(crate) mod without_tls;
#[cfg(not(feature = "tls"))]
pub(crate) use {
    without_tls as certificates, without_tls as handshake, without_tls as peers, without_tls as tls,
};
