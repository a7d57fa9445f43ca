//! Reads keys from a consistent view, and sends results of any size in a fixed amount of memory.
//!
//! 1. A handler opens a [`View`](view::View), which checks permissions and reads in batches.
//! 2. The first records stay in memory. For the others, the view only adds up their lengths, and leaves
//!    a cursor ([`unread`]). It sorts them if the client has asked for that (`sort.rs`).
//! 3. The response is a [`LazyMessage`](lazy_message::LazyMessage), which refers to both kinds.
//! 4. [`long_responses`] encodes it in chunks, and reads the rest as fast as the client receives it.
//!    Meanwhile, `source.rs` moves the read to newer files of the store.

pub mod lazy_message;
pub mod long_responses;
pub(crate) mod sort;
pub(crate) mod source;
pub mod unread;
pub mod view;
