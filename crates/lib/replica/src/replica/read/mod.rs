//! Reads, which need no log entry.

pub(super) mod local;
pub(super) mod queries;
pub(super) mod slow_query;
