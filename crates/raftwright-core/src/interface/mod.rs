//! The plain data that goes into the core and comes out of it.

pub(crate) mod config;
pub(crate) mod display;
pub(crate) mod input;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod output;
pub(crate) mod status;
pub(crate) mod types;
pub(crate) mod validate;
