//! The start of a connection: who the other side is, and whether it is accepted.

pub mod bootstrap;
pub mod credential;
pub mod earlier_starts;
pub mod hello;
pub mod refused;
