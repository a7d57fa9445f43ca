//! Golden tests of texts for people: the errors with their hints, and the findings of `raft why`.

mod errors;
mod why;
