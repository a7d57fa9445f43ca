//! The public data types of the core: inputs, outputs, messages and settings.

pub(crate) mod config;
pub(crate) mod display;
pub(crate) mod input;
pub(crate) mod membership;
pub(crate) mod message;
pub(crate) mod output;
pub(crate) mod status;
pub(crate) mod types;
pub(crate) mod validate;
