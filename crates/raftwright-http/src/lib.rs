//! HTTP server of a node or a local cluster: etcd's API, metrics, health checks and a live page of the
//! cluster. A node can also serve metrics and health checks alone, at another address. [`bind`] opens an
//! address, and [`serve`] answers its requests.
//!
//! It has its own thread and runtime, so a slow reader or a flood of requests never delays consensus. It
//! asks its own node directly, and other members like any client: only when it receives requests, and
//! for the live page only while a page is open.

mod access;
mod backups;
mod connection;
mod health;
mod host_check;
mod listen;
mod metrics;
mod page;
mod routes;
mod site;
mod source;

use std::sync::Arc;
use std::{io, thread};

use axum::handler::Handler;
use raftwright_etcd::Etcd;
use tokio::runtime::Builder;
use tracing::{Dispatch, dispatcher};

use connection::limit::{ConnectionSlots, REQUEST_TIMEOUT, RequestConnection};
use listen::LimitedListener;
use routes::App;
use site::Site;
use source::create_client;

pub use access::{AccessError, AccessOptions};
pub use connection::Tls;
pub use host_check::{check_host, cross_site_refusal};
pub use listen::{BindError, HttpListeners, bind, bind_health};
pub use page::page_file;
pub use source::{HttpSource, OwnServer, answer_within};

/// Serves HTTP on these listeners, in a new thread, until the process ends or `on_failure` is called.
///
/// # Errors
///
/// Fails if the system has no thread or file descriptor left.
pub fn serve(
    listeners: Vec<HttpListeners>,
    source: HttpSource<'_>,
    on_failure: impl FnOnce(io::Error) + Send + 'static,
) -> io::Result<()> {
    let mut app = App::new(&source)?;
    let node = source.own.map(|own| own.node.clone());
    let HttpSource { tls, client_options, .. } = source;
    let connect = move |member| create_client(client_options, vec![member], health::TIMEOUT);
    let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
    // Refusals go to the log of the server.
    let subscriber = dispatcher::get_default(Dispatch::clone);
    let serve = move || {
        let _subscriber = dispatcher::set_default(&subscriber);
        let served = runtime.block_on(async {
            app.etcd = node.map(|node| Etcd::start(node, connect));
            serve_listeners(listeners, app, tls).await
        });
        served.unwrap_or_else(on_failure);
    };
    thread::Builder::new().name("http".into()).spawn(serve).map(drop)
}

async fn serve_listeners(
    listeners: Vec<HttpListeners>,
    app: App,
    tls: Option<Tls>,
) -> io::Result<()> {
    let app = Arc::new(app);
    let mut servers = tokio::task::JoinSet::new();
    for address in listeners {
        let slots = Arc::new(ConnectionSlots::for_address());
        let handler = site::answer.with_state(Arc::new(Site::new(&app, &address)));
        for listener in address.into_listeners() {
            let listener = LimitedListener::new(listener, Arc::clone(&slots), REQUEST_TIMEOUT)?
                .with_tls(tls.clone());
            let service =
                handler.clone().into_make_service_with_connect_info::<RequestConnection>();
            servers.spawn(async move { axum::serve(listener, service).await });
        }
    }
    while let Some(ended) = servers.join_next().await {
        ended.map_err(io::Error::other)??;
    }
    Ok(())
}
