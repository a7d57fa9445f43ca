//! HTTP interface of a server or a local cluster: metrics, health checks, a small API for programs,
//! and a live page of the cluster. A server can also serve metrics and health checks alone, at
//! another address.
//!
//! It has its own thread and runtime, so a slow reader or a flood of requests never delays consensus. It
//! sends requests to the servers' own ports, like any client, only when it receives some, and for the
//! live page only while a page is open. etcd's API reads the state of its own node.

mod access;
mod answers;
mod backups;
mod cluster_state;
mod connection_limit;
mod health;
mod host_check;
mod http_stream;
mod learn;
mod listen;
mod metrics;
mod monitor;
mod page;
mod routes;
mod server_name;
mod site;

use std::path::PathBuf;
use std::sync::Arc;
use std::{io, thread};

use axum::handler::Handler;
use raftwright::Node;
use raftwright_etcd::Etcd;
use raftwright_protocol::Address;
use raftwright_store::Store;
use serde_json::Value;
use tokio::runtime::Builder;
use tracing::{Dispatch, dispatcher};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use connection_limit::{ConnectionSlots, RequestConnection};
use health::{TIMEOUT, create_client};
use listen::{LimitedListener, REQUEST_TIMEOUT};
use routes::App;
use site::Site;

pub(crate) use access::AccessOptions;
pub(crate) use http_stream::Tls;
pub(crate) use learn::{learn_page, serve_learn_page};
pub(crate) use listen::{HttpListeners, bind, bind_health};

/// Function that carries out a request of the live page to `raft dev`. It may block.
pub(crate) type DevControl = Arc<dyn Fn(&str) -> Result<Value, Problem> + Send + Sync>;

/// Server or cluster that HTTP requests are about.
#[derive(Default)]
pub(crate) struct HttpSource<'a> {
    /// For one server: its address for other members, and the one that this machine can reach. Without
    /// them, there is only the live page of the cluster.
    pub(crate) own: Option<(&'a Address, &'a Address)>,
    /// Node of that server, for etcd's API.
    pub(crate) node: Option<Node<Store>>,
    /// Addresses of members that are known at the start.
    pub(crate) known: &'a [Address],
    /// Directory of the backups whose age is a metric.
    pub(crate) backup_dir: Option<PathBuf>,
    /// Settings for clients that use TLS.
    pub(crate) tls: Option<Tls>,
    /// Handler for the buttons that disturb the servers of a local cluster.
    pub(crate) dev: Option<DevControl>,
}

/// Serves HTTP on these listeners until the process ends.
pub(crate) fn start_http_server(
    listeners: Vec<HttpListeners>,
    source: HttpSource<'_>,
    output: &Printer,
) -> Result<(), Problem> {
    let failed = |error: io::Error| Problem::new(Exit::Io, format!("cannot start HTTP: {error}"));
    let HttpSource { own, node, known, backup_dir, tls, dev } = source;
    let app = App::new(own, node.as_ref(), known, backup_dir, dev).map_err(failed)?;
    let runtime =
        Builder::new_current_thread().enable_io().enable_time().build().map_err(failed)?;
    let notes = *output;
    // Refusals go to the log of the server.
    let subscriber = dispatcher::get_default(Dispatch::clone);
    let serve = move || {
        let _subscriber = dispatcher::set_default(&subscriber);
        if let Err(error) = runtime.block_on(serve_listeners(listeners, app, node, tls)) {
            notes.write_note(&format!("no more HTTP: {error}"));
        }
    };
    thread::Builder::new().name("http".into()).spawn(serve).map_err(failed)?;
    Ok(())
}

async fn serve_listeners(
    listeners: Vec<HttpListeners>,
    mut app: App,
    node: Option<Node<Store>>,
    tls: Option<Tls>,
) -> io::Result<()> {
    app.etcd = node.map(|node| Etcd::start(node, |member| create_client(vec![member], TIMEOUT)));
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
