//! Tests the store: its commands, limits, permissions, snapshots and files.
#![allow(missing_docs)]

mod changes;
mod commands;
mod compaction;
mod conflicts;
mod cost;
mod fence;
mod former_standby;
mod history;
mod kept;
mod large_transactions;
mod leases;
mod memory;
mod message_files;
mod message_log;
mod permissions;
mod put_back;
mod salvage;
mod snapshot;
mod support;
mod transfer;
mod watch;
