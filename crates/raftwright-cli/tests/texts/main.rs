//! Golden tests of texts for people: the errors with their hints, etcd's flags, and the findings of `raft why`.

mod errors;
mod etcd_flags;
mod output;
mod why;
