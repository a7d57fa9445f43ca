//! Reports to systemd that the server is ready, and its role: `Type=notify` of a unit. Without
//! systemd, nothing is reported.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::UnixDatagram;

use raftwright::{Node, NodeStatus};
use raftwright_protocol::MembershipState;
use raftwright_store::Store;
use tracing::warn;

use crate::system;

/// Socket of systemd for the reports of this server.
#[derive(Debug)]
pub(super) struct Systemd(UnixDatagram);

impl Systemd {
    /// Connects to the socket with this name. If that fails, logs a warning and returns `None`: the server works without it.
    pub(super) fn connect(name: &OsStr) -> Option<Self> {
        match Self::try_connect(name) {
            Ok(systemd) => Some(systemd),
            Err(error) => {
                warn!(
                    target: "raft",
                    "nothing is reported to systemd: cannot connect to {}, which NOTIFY_SOCKET names: {error}",
                    name.display()
                );
                None
            }
        }
    }

    fn try_connect(name: &OsStr) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&system::unix_address(name)?)?;
        // A service manager that does not read must not delay the server.
        socket.set_nonblocking(true)?;
        Ok(Self(socket))
    }

    /// Reports that the server is ready once it listens, and its role after each change of the
    /// leader.
    pub(super) async fn report_role(&self, node: &Node<Store>) {
        let mut changes = node.leadership();
        let mut ready = "READY=1\n";
        while changes.next().await.is_some() {
            let status = node.status().await.map(|status| describe_role(&status));
            self.send(&format!("{ready}STATUS={}", status.unwrap_or_default()));
            ready = "";
        }
    }

    pub(super) fn report_stopping(&self) {
        self.send("STOPPING=1");
    }

    /// Sends a message. If it cannot be sent, systemd has ended, or is about to read earlier ones.
    fn send(&self, message: &str) {
        let _sent = self.0.send(message.as_bytes());
    }
}

/// Describes the role of a server in one line, as `systemctl status` shows it.
fn describe_role(status: &NodeStatus) -> String {
    let id = match (status.membership_state, status.id) {
        (MembershipState::Member, Some(id)) => id,
        (MembershipState::Removed { .. }, _) => return "removed from its cluster".into(),
        _ if status.awaits_init => {
            return "waiting to join a cluster, or for raft member init".into();
        }
        _ => return "waiting to become a member of a cluster".into(),
    };
    let role = match &status.leader {
        Some((leader, _)) if *leader == id => "leads".to_owned(),
        Some((leader, _)) => format!("follows {leader}"),
        None => "knows no leader".to_owned(),
    };
    format!("{id} {role}, term {}", status.term)
}
