//! Migrates an etcd cluster to this server.
//!
//! The operator stops etcd and starts this server on etcd's data directories. The [`import`] module
//! contains the protocol by which the members agree on the data to import, and [`etcd`] does
//! the I/O for it.
#![warn(clippy::disallowed_types, clippy::disallowed_methods)]

#[allow(clippy::disallowed_types, clippy::disallowed_methods, reason = "this module does the I/O")]
pub mod etcd;
pub mod import;
