//! Tests of the decisions of the client, one rule at a time, and with an unreliable server.

mod careless;
mod changes;
mod conclusions;
mod endpoints;
mod fixture;
mod sessions;
