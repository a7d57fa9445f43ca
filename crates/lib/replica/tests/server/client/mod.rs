//! Tests the client's decisions, both one rule at a time and against an unreliable server.

mod careless;
mod changes;
mod conclusions;
mod endpoints;
mod fixture;
mod sessions;
