//! Tests application-defined state machines: their commands and reads on real nodes, and the
//! `testing` module. Also covers a node's connections, members, budget and metrics.

mod backup;
mod budget;
mod check;
mod check_upgrade;
mod cluster;
mod commands;
mod connections;
mod encoding;
mod feed;
mod idempotency;
mod json;
mod leases;
mod limits;
mod logging;
mod members;
mod metrics;
mod mistakes;
mod on_disk;
mod pipeline;
mod reads;
mod releases;
mod restorable;
#[path = "../support/mod.rs"]
mod support;
mod verification;

use std::time::Duration;

/// The timeout for every wait. Nothing takes this long on a working system.
const TIMEOUT: Duration = Duration::from_secs(60);
