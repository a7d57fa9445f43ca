//! One HTTP connection: its place under the limit, and its bytes, with or without TLS.

pub(crate) mod limit;
mod server_name;
mod stream;

pub(crate) use stream::HttpStream;
pub use stream::Tls;
