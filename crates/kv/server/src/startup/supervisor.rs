//! Runs the small background tasks that last for the lifetime of a server. They mostly wait for
//! events, so they share one thread.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use raftwright::Node;
use raftwright::internal::spawn_thread;
use raftwright_etcd_api::Etcd;
use raftwright_store::{Storage, Store};

use super::systemd::Systemd;
use super::{ignored_members, quota, readiness, root_password};
use crate::{Config, StopHandle};

/// Keeps the quota up to date, reports health and readiness, and carries out stop requests.
pub(super) struct Supervisor {
    pub(super) config: Config,
    pub(super) node: Node<Store>,
    pub(super) etcd: Arc<Etcd>,
    pub(super) storage: Arc<Storage>,
    pub(super) http: Option<StopHandle>,
    pub(super) stop: StopHandle,
}

impl Supervisor {
    /// Starts the `supervisor` thread, which exits when the node stops.
    pub(super) fn start(self) -> io::Result<JoinHandle<()>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        spawn_thread("supervisor", move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = self.node.ended() => {}
                    () = self.run() => {}
                }
            });
        })
    }

    async fn run(&self) {
        let Self { config, node, etcd, storage, .. } = self;
        let systemd = config.notify_socket.as_deref().and_then(Systemd::connect);
        tokio::join!(
            quota::follow_smallest_disk(config, node, storage),
            Arc::clone(etcd).follow_health(raftwright_log::member_dir(&config.data_dir)),
            ignored_members::warn_about_unknown(config, node),
            root_password::keep_in_effect(config, node),
            self.stop_on_request(systemd.as_ref()),
            async {
                if config.logs_readiness {
                    readiness::log_when_ready(node).await;
                }
            },
            async {
                if let Some(systemd) = &systemd {
                    systemd.report_role(node).await;
                }
            },
        );
    }

    async fn stop_on_request(&self, systemd: Option<&Systemd>) {
        self.stop.requested().await;
        if let Some(systemd) = systemd {
            systemd.report_stopping();
        }
        match &self.http {
            // The HTTP server drains its connections and then stops the node.
            Some(http) => http.stop(),
            None => self.node.stop(),
        }
    }
}
