//! Tests etcd's API and file formats, without a server process.

mod database;
mod large_reads;
mod services;
mod top;
