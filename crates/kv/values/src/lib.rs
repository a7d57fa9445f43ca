//! Makes stored values and their differences readable, for the command line and the web console.
//!
//! The store treats values as bytes, but an operator who investigates a change needs to see what
//! they mean. This crate recognizes text, JSON and Kubernetes objects:
//!
//! ```text
//! - spec.replicas: 3
//! + spec.replicas: 5
//! - spec.template.spec.containers[web].image: nginx:1.27
//! + spec.template.spec.containers[web].image: nginx:1.28
//! ```
//!
//! Values are untrusted, so no function fails. A value that is malformed, or too deeply nested or
//! too large to decode, is shown in a plainer format. All output is safe to print on a terminal.

mod difference;
mod escape;
mod excerpts;
mod field_diff;
mod json;
pub mod kubernetes;
mod line_diff;
mod readable;
mod tree;
mod yaml;

pub use difference::{Line, Sign, difference};
pub use readable::{Format, Readable, readable};
