//! What a server does only if it has etcd's command line.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use raftwright::{Consistency, Node, block_on};
use raftwright_etcd::source::SourceConfig;
use raftwright_http::{Content, HttpListeners};
use raftwright_store::Store;

use super::args::EtcdOptions;
use super::notices::Notices;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::machine::spawn_thread;
use crate::source::is_at_source;

/// Pause before the next attempt of a server that is not a member yet, or is a standby.
const READY_RETRY: Duration = Duration::from_millis(50);

/// Listens at the URLs for clients and for metrics. If the source has one of them, it has them all, and they wait.
pub(super) fn listen(
    etcd: &EtcdOptions,
    source: Option<&SourceConfig>,
    notices: &Notices,
) -> Result<Vec<HttpListeners>, Problem> {
    let clients = etcd.client_urls.iter().map(|url| (url, Content::Everything));
    let metrics = etcd.metrics_urls.iter().map(|url| (url, Content::Health));
    let waits = etcd.client_urls.iter().any(|url| is_at_source(&url.address, source));
    let open = |(url, content)| {
        let closed = HttpListeners::closed_for_etcd(url, content);
        if waits {
            return Ok(super::note_waiting(closed, notices));
        }
        let listeners = closed.open().map_err(|error| {
            Problem::new(Exit::Io, error.to_string()).hint("free the address, or use another URL")
        })?;
        let (at, tcp) = (listeners.url(), listeners.address().tcp());
        notices.note(match content {
            Content::Health => format!("health checks and metrics are at {at}"),
            _ if url.needs_tls || tcp.is_none_or(|tcp| tcp.is_loopback()) => {
                format!("etcd's API is at {at}")
            }
            _ => format!("warning: etcd's API is at {at}, without encryption, and open to everybody until auth enable"),
        });
        Ok(listeners)
    };
    clients.chain(metrics).map(open).collect()
}

/// Takes the access to existing data away from other users. Units and volumes that were written for etcd may grant
/// it before each start. What cannot be changed is reported when the data directory is opened.
pub(super) fn make_private(dir: &Path) {
    fn restrict(path: &Path, found: &fs::Metadata, depth: u8) {
        let mode = found.permissions().mode();
        if mode & 0o077 != 0 && !found.is_symlink() {
            let _checked_later =
                fs::set_permissions(path, PermissionsExt::from_mode(mode & !0o077));
        }
        let entries = (found.is_dir() && depth > 0).then(|| fs::read_dir(path).ok()).flatten();
        for entry in entries.into_iter().flatten().flatten() {
            entry.metadata().iter().for_each(|found| restrict(&entry.path(), found, depth - 1));
        }
    }
    if let Some(found) = fs::metadata(dir).ok().filter(|_| dir.join("NODE").exists()) {
        restrict(dir, &found, 2);
    }
}

/// Logs the line for which programs that start etcd wait, once this server can answer a read and is no standby.
pub(super) fn note_when_ready(node: Node<Store>, notices: Notices) -> Result<(), Problem> {
    spawn_thread("ready", move || {
        let serves = |consistency| {
            let is_standby = node.read_inline(consistency, Store::is_standby, |_, _| true);
            matches!(block_on(is_standby), Ok(false))
        };
        while !node.has_ended() {
            // A standby may wait for days, and a local read sends no message.
            if serves(Consistency::Local) && serves(Consistency::Linearizable) {
                return notices.note("ready to serve client requests");
            }
            thread::sleep(READY_RETRY);
        }
    })
}
