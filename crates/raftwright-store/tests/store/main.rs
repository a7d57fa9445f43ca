//! Tests the store as a state machine: its commands, limits and permissions.
#![allow(missing_docs)]

mod commands;
mod fence;
mod former_standby;
mod large_transactions;
mod leases;
mod permissions;
#[path = "../support/mod.rs"]
mod support;
mod text_log;
mod watch;
