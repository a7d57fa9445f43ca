//! State machines of a program: their commands and reads in real nodes, and the module `testing`. Also the
//! budget and the metrics of a node.

mod backup;
mod budget;
mod check;
mod cluster;
mod commands;
mod encoding;
mod idempotency;
mod json;
mod leases;
mod metrics;
mod on_disk;
mod reads;
mod verification;

use std::time::Duration;

/// Limit for every wait. Nothing takes this long on a working system.
const TIMEOUT: Duration = Duration::from_secs(60);
