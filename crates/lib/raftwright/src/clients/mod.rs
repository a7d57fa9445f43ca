//! The client side of the API.
//!
//! A `Node` submits operations to its own event loop, whereas a `Client` sends them over the
//! network through a `Driver`. Both are built on `Admin`, which submits the operations, and on
//! `Pending`, which delivers their results.

pub(crate) mod admin;
pub(crate) mod driver;
pub(crate) mod encoding;
pub(crate) mod join_tokens;
pub(crate) mod pending;
pub(crate) mod remote_client;
pub(crate) mod tunnel;
pub(crate) mod typed_client;
