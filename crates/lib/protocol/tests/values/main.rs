//! Tests the values that members and clients exchange: their text forms, their rules and their
//! validation.

mod addresses;
mod hello;
mod payloads;
mod requests;
mod users;
