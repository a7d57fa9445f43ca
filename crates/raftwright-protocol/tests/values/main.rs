//! Tests of the values that members and clients exchange: their texts, their rules and their checks.

mod addresses;
mod hello;
mod payloads;
mod requests;
mod users;
