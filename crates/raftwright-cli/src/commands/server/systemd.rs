//! Reports to systemd that the server is ready, and its role: `Type=notify` of a unit. Without
//! systemd, nothing is reported.

use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::{env, io, thread};

use raftwright::{Node, NodeStatus, block_on};
use raftwright_protocol::MembershipState;
use raftwright_store::Store;

use super::notices::Notices;
use crate::host::system;

/// Socket of systemd for reports of this process.
#[derive(Clone, Debug)]
pub(super) struct Systemd(Arc<UnixDatagram>);

impl Systemd {
    /// Connects to the socket that `NOTIFY_SOCKET` names. Returns `None` if it is not set, or if the
    /// socket cannot be reached, which is noted.
    pub(super) fn connect(notices: &Notices) -> Option<Self> {
        let name = env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())?;
        let connect = || -> io::Result<Self> {
            let address = system::unix_address(&name)?;
            let socket = UnixDatagram::unbound()?;
            socket.connect_addr(&address)?;
            // A service manager that does not read must not delay the server.
            socket.set_nonblocking(true)?;
            Ok(Self(Arc::new(socket)))
        };
        let failed = |error: &io::Error| {
            notices.note(format!(
                "warning: nothing is reported to systemd: cannot connect to {}, which NOTIFY_SOCKET \
                 names: {error}",
                name.display()
            ));
        };
        connect().inspect_err(failed).ok()
    }

    /// Reports that the server is ready once it listens, and its role after each change of the
    /// leader.
    pub(super) fn report_role(self, node: Node<Store>) -> io::Result<()> {
        let report = move || {
            let mut changes = node.leadership();
            let mut ready = "READY=1\n";
            while block_on(changes.next()).is_some() {
                let status = node.status().wait().map(|status| describe_role(&status));
                self.send(&format!("{ready}STATUS={}", status.unwrap_or_default()));
                ready = "";
            }
        };
        thread::Builder::new().name("systemd".into()).spawn(report).map(drop)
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
        _ if status.awaits_init => return "waiting to join a cluster, or for raft init".into(),
        _ => return "waiting to become a member of a cluster".into(),
    };
    let role = match &status.leader {
        Some((leader, _)) if *leader == id => "leads".to_owned(),
        Some((leader, _)) => format!("follows {leader}"),
        None => "knows no leader".to_owned(),
    };
    format!("{id} {role}, term {}", status.term)
}
