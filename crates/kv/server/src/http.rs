//! The HTTP server, which serves etcd's API, metrics, health checks and the web console for a node
//! or a local cluster.
//!
//! [`bind`] opens an address, and [`serve`] handles its requests. A node can also serve only
//! metrics and health checks on a separate address; see [`bind_health`].
//!
//! The HTTP server runs on its own threads, so a slow client or a flood of requests never delays
//! consensus. It calls its own node directly, and queries the other members as an ordinary client.
//! It sends such queries only to handle a request, or while a console page is open.

mod access;
mod connection;
mod endpoint;
mod filter;
mod host_check;
mod import_probes;
mod listen;
mod metrics;
mod page;
mod routes;
mod server;
mod source;

pub use access::{AccessError, AccessOptions};
pub use connection::Tls;
pub use filter::RequestFilter;
pub use host_check::{check_host, cross_site_rejection};
pub(crate) use import_probes::ImportProbes;
pub use listen::{BindError, Content, HttpAddress, HttpListeners, ListenUrl, bind, bind_health};
pub use page::{inline_module, page_file};
pub use raftwright_etcd_api::{MEMBER_CLIENT_URLS, MEMBER_NAME};
pub use server::serve;
pub(crate) use server::serve_on_threads;
pub(crate) use source::TIMEOUT;
pub use source::{HttpSource, OwnServer};
