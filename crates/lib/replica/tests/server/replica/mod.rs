//! Tests a single replica without threads: its responses, disk writes, printed output and error
//! messages.

mod applying;
mod cluster_time;
mod database;
mod dropped_writes;
mod fixture;
mod idempotency;
mod jobs;
mod leaders;
mod members;
mod pipelines;
mod reads;
mod slow_queries;
mod snapshots;
mod space;
mod upgrade;
mod users;
mod why;
mod writes;
