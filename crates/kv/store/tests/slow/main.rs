//! Tests the store with many keys, commands and seeds: against its reference models, through power
//! cuts, and for the cost of its files. They run only on request, and best with an optimized build:
//!
//! ```text
//! cargo test --workspace --config .ci/optimised.toml --test slow
//! ```
#![allow(missing_docs)]

mod background_work;
mod files;
mod map;
mod power_cut;
#[path = "../store/support/mod.rs"]
mod support;
