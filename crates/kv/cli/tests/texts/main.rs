//! Golden tests of user-facing text: errors and their hints, etcd's flags, and the findings of
//! `raft why`.

mod errors;
mod etcd_flags;
mod output;
mod why;
