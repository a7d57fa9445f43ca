//! Tests of a single replica without threads: answers, writes to disk, printed lines, and error
//! messages.

mod applying;
mod cluster_time;
mod database;
mod fixture;
mod idempotency;
mod jobs;
mod leaders;
mod members;
mod reads;
mod slow_queries;
mod snapshots;
mod space;
mod upgrade;
mod users;
mod why;
mod writes;
