//! Tests the store as a state machine: its commands, limits and permissions.
#![allow(missing_docs)]

mod commands;
mod large_transactions;
mod leases;
mod permissions;
mod standby;
#[path = "../support/mod.rs"]
mod support;
mod text_log;
mod watch;
