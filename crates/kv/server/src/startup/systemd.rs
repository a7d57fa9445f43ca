//! Notifies systemd of the server's readiness and role, for units with `Type=notify`. Nothing is
//! sent if the server does not run under systemd.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use raftwright::{Node, NodeStatus};
use raftwright_protocol::MembershipState;
use raftwright_store::Store;
use tokio::time::timeout;
use tracing::warn;

use crate::system;

/// How often the role is checked, because a member can be dismissed without a leader change.
const ROLE_INTERVAL: Duration = Duration::from_secs(5);

/// A connection to systemd's notification socket.
#[derive(Debug)]
pub(super) struct Systemd(UnixDatagram);

impl Systemd {
    /// Connects to the socket called `name`. On failure, logs a warning and returns `None`, because
    /// the server works without notifications.
    pub(super) fn connect(name: &OsStr) -> Option<Self> {
        match Self::try_connect(name) {
            Ok(systemd) => Some(systemd),
            Err(error) => {
                warn!(
                    target: "raft",
                    "cannot connect to NOTIFY_SOCKET {}: {error}; systemd will not be notified",
                    name.display()
                );
                None
            }
        }
    }

    fn try_connect(name: &OsStr) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&system::unix_address(name)?)?;
        // Never block, so that a service manager that stops reading cannot delay the server.
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Reports that the server is ready, which it is as soon as it listens. Then reports the
    /// server's role whenever it changes.
    pub(super) async fn report_role(&self, node: &Node<Store>) {
        let mut changes = node.leadership();
        let mut ready = "READY=1\n";
        let mut reported = None;
        while !matches!(timeout(ROLE_INTERVAL, changes.next()).await, Ok(None)) {
            // The status is unavailable only if the node is stopping.
            let role = node.status().await.map(|status| describe_role(&status)).unwrap_or_default();
            if reported.as_ref() != Some(&role) {
                self.send(&format!("{ready}STATUS={role}"));
            }
            reported = Some(role);
            ready = "";
        }
    }

    /// Reports that the server is ready, so that systemd neither waits for the import nor kills it.
    pub(super) fn report_import(&self) {
        self.send("READY=1\nSTATUS=importing etcd's data; the log shows the progress");
    }

    pub(super) fn report_stopping(&self) {
        self.send("STOPPING=1");
    }

    /// Sends a notification. This fails if systemd has exited or has not read the earlier
    /// notifications yet.
    fn send(&self, message: &str) {
        if let Err(error) = self.0.send(message.as_bytes()) {
            warn!(target: "raft", "cannot send {message:?} to systemd: {error}");
        }
    }
}

/// Describes a server's role in one line, for display by `systemctl status`.
fn describe_role(status: &NodeStatus) -> String {
    let id = match (status.membership_state, status.id) {
        (MembershipState::Member, Some(id)) => id,
        (MembershipState::Removed { .. }, _) => return "removed from its cluster".into(),
        _ if status.awaits_init => {
            return "waiting to join a cluster, or for raft member init".into();
        }
        _ => return "waiting to become a member of a cluster".into(),
    };
    if let Some(why) = status.obstacle() {
        // A line break would begin another assignment.
        return format!("{id} does not serve: {}", why.replace('\n', " "));
    }
    let role = match &status.leader {
        Some((leader, _)) if *leader == id => "is the leader".to_owned(),
        Some((leader, _)) => format!("follows {leader}"),
        None => "has no leader".to_owned(),
    };
    format!("{id} {role}, term {}", status.term)
}
