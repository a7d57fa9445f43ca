//! The two clients: the one inside a node, and the one for other processes.

pub(crate) mod admin;
pub(crate) mod driver;
pub(crate) mod encoding;
pub(crate) mod join_tokens;
pub(crate) mod pending;
pub(crate) mod remote_client;
pub(crate) mod tunnel;
pub(crate) mod typed_client;
