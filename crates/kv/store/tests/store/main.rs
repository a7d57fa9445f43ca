//! Tests the store: its commands, limits, permissions, snapshots and files.
#![allow(missing_docs)]

mod background_work;
mod changes;
mod commands;
mod compaction;
mod conflicts;
mod cost;
mod fence;
mod files;
mod history;
mod large_transactions;
mod leases;
mod map;
mod message_files;
mod message_log;
mod permissions;
mod power_cut;
mod salvage;
mod snapshot;
mod support;
mod transfer;
mod watch;
