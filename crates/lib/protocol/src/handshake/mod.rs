//! The handshake at the start of a connection, which identifies the remote end and decides whether
//! to accept it.

pub mod bootstrap;
pub mod credential;
pub mod hello;
pub mod keyring;
pub mod rejected;
