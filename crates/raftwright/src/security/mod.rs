//! Encryption, and who may connect.

pub(crate) mod certificates;
pub(crate) mod join_tokens;
pub(crate) mod local_users;
pub(crate) mod peers;
pub(crate) mod policy;
pub(crate) mod secret;
pub(crate) mod tls;
