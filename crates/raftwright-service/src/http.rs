//! HTTP server of a node or a local cluster: etcd's API, metrics, health checks and a console of the
//! cluster. A node can also serve metrics and health checks alone, at another address. [`bind`] opens an
//! address, and [`serve`] answers its requests.
//!
//! It has its own threads, so a slow reader or a flood of requests never delays consensus. It
//! asks its own node directly, and other members like any client: only when it receives requests, and
//! for the console only while a page is open.

mod access;
mod connection;
mod endpoint;
mod filter;
mod host_check;
mod listen;
mod metrics;
mod page;
mod routes;
mod server;
mod source;
mod waiting;

pub use access::{AccessError, AccessOptions};
pub use connection::Tls;
pub use filter::RequestFilter;
pub use host_check::{check_host, cross_site_refusal};
pub use listen::{BindError, Content, HttpAddress, HttpListeners, ListenUrl, bind, bind_health};
pub use page::{inline_module, page_file};
pub use raftwright_etcd::{MEMBER_CLIENT_URLS, MEMBER_NAME};
pub(crate) use server::serve_on_threads;
pub use server::{HttpServer, serve};
pub use source::{HttpSource, OwnServer};
