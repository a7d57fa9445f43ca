//! Decides which OS users trust each other on the same machine without a secret.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;

use nix::unistd::{Gid, Group, Uid, User};
use rustix::process::geteuid;

use crate::system::{is_in_group, owner_of_listener, owner_of_socket};

/// The OS users and groups that may connect to a server on the same machine without a secret.
///
/// By default, only root and the user that runs the server may do so.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalUsers {
    is_everybody: bool,
    /// Set if even root and the user that runs the server need the secret.
    is_nobody: bool,
    users: Vec<Uid>,
    groups: Vec<Gid>,
}

/// The rights of a process that connects without the cluster secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LocalAccess {
    /// The process runs as root or as the same user as the server. It may use the server and create
    /// join tokens.
    Owner,
    /// The process may use the server.
    Allowed,
    /// The process is denied access, for the given reason.
    Denied(String),
}

impl LocalAccess {
    fn into_result(self) -> Result<(), String> {
        match self {
            Self::Owner | Self::Allowed => Ok(()),
            Self::Denied(why) => Err(why),
        }
    }
}

impl LocalUsers {
    /// Parses a comma-separated list such as `alice,@developers`, in which `@` marks a group. A
    /// user may also be given as a number.
    ///
    /// `all` allows every user. If the whole list is `none`, even root and the user that runs the
    /// server need the secret.
    ///
    /// # Errors
    /// Fails if a user or group does not exist or cannot be looked up.
    pub fn parse(list: &str) -> Result<Self, String> {
        if list == "none" {
            return Ok(Self { is_nobody: true, ..Self::default() });
        }
        let mut found = Self::default();
        for name in list.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            if name == "all" {
                found.is_everybody = true;
            } else if let Some(group) = name.strip_prefix('@') {
                let known = Group::from_name(group).map_err(|error| format!("{name}: {error}"))?;
                let known = known.ok_or_else(|| format!("this machine has no group {group}"))?;
                found.groups.push(known.gid);
            } else if let Ok(number) = name.parse() {
                found.users.push(Uid::from_raw(number));
            } else {
                let known = User::from_name(name).map_err(|error| format!("{name}: {error}"))?;
                let known = known.ok_or_else(|| format!("this machine has no user {name}"))?;
                found.users.push(known.uid);
            }
        }
        Ok(found)
    }

    /// Returns `true` if the OS can identify the user that opened a local TCP connection.
    ///
    /// macOS cannot, and neither can Linux without `NETLINK_SOCK_DIAG`. On those systems, a list of
    /// users has no effect. A node then allows either all local users or only its own user, whose
    /// processes authenticate by proving that they can read `~/.goraft/local-secret`.
    #[must_use]
    pub fn are_identified() -> bool {
        // Test with a real connection. A kernel without the module reports "socket not found",
        // which cannot otherwise be distinguished from a closed socket.
        static ANSWER: LazyLock<bool> = LazyLock::new(|| {
            let ask = || {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
                let stream = TcpStream::connect(listener.local_addr()?)?;
                let owner = owner_of_socket(stream.local_addr()?, stream.peer_addr()?);
                io::Result::Ok(matches!(owner, Ok(Some(_))))
            };
            // If loopback is unavailable, the test is inconclusive, so keep the normal rules.
            ask().unwrap_or(true)
        });
        *ANSWER
    }

    /// Returns a list that allows every user of this machine.
    #[must_use]
    pub fn all() -> Self {
        Self { is_everybody: true, ..Self::default() }
    }

    /// Returns `true` if the list names specific users or groups, rather than allowing everybody.
    pub(crate) const fn has_names(&self) -> bool {
        !(self.is_everybody || self.users.is_empty() && self.groups.is_empty())
    }

    pub(crate) const fn is_everybody(&self) -> bool {
        self.is_everybody
    }

    pub(crate) const fn is_nobody(&self) -> bool {
        self.is_nobody
    }

    /// Checks that the user at the remote end of a local TCP connection is allowed. `own` and
    /// `peer` are the two socket addresses. May block on the system's user database.
    ///
    /// # Errors
    /// Returns a human-readable reason if the user is not allowed.
    pub fn check(&self, own: SocketAddr, peer: SocketAddr) -> Result<(), String> {
        self.access(own, peer).into_result()
    }

    /// Like [`Self::check`], but for a known user ID, such as one obtained from a Unix socket.
    ///
    /// # Errors
    /// Returns a human-readable reason if the user is not allowed.
    pub fn check_user(&self, user: u32) -> Result<(), String> {
        self.access_of(Ok(Some(user))).into_result()
    }

    /// Checks that an outbound connection has not reached a process of another local user, who may have
    /// taken the port of a stopped server. May block on the system's user database.
    ///
    /// # Errors
    /// Fails with `PermissionDenied` if the process belongs to a user who is not in this list.
    #[doc(hidden)]
    pub fn check_listener(&self, own: SocketAddr, peer: SocketAddr) -> io::Result<()> {
        if self.is_everybody || !is_local(own, peer) || !Self::are_identified() {
            return Ok(());
        }
        // A connection has no owner until it is accepted, and the listener may be closed afterward. If
        // neither has one, the firewall has redirected the connection, which only root can arrange.
        let listener = owner_of_listener(peer)?;
        let Some(owner) = owner_of_socket(peer, own)?.or(listener) else { return Ok(()) };
        if self.check_user(owner).is_ok() {
            return Ok(());
        }
        let user = User::from_uid(Uid::from_raw(owner)).ok().flatten();
        let name = user.map_or_else(|| owner.to_string(), |user| user.name);
        let what = format!(
            "the process on port {} belongs to the local user {name}; if \
             that user runs your server, use the cluster secret, or set RAFT_SERVER_USERS={name}",
            peer.port()
        );
        Err(io::Error::new(io::ErrorKind::PermissionDenied, what))
    }

    /// Returns the rights of the user at the remote end of a local TCP connection. May block on the
    /// system's user database.
    pub(crate) fn access(&self, own: SocketAddr, peer: SocketAddr) -> LocalAccess {
        self.access_of(owner_of_socket(peer, own))
    }

    fn access_of(&self, owner: io::Result<Option<u32>>) -> LocalAccess {
        let denied = |why: &str| LocalAccess::Denied(why.into());
        if self.is_nobody {
            return denied("this server requires credentials, even from local users");
        }
        let owner = match owner {
            Ok(Some(owner)) => Uid::from_raw(owner),
            _ if self.is_everybody => return LocalAccess::Allowed,
            _ if !Self::are_identified() => {
                return denied("this system cannot identify the connecting user");
            }
            Ok(None) => {
                return denied("the connection was closed before its user could be identified");
            }
            Err(error) => {
                return denied(&format!("failed to identify the connecting user: {error}"));
            }
        };

        if owner.is_root() || owner.as_raw() == geteuid().as_raw() {
            return LocalAccess::Owner;
        }
        if self.is_everybody || self.users.contains(&owner) {
            return LocalAccess::Allowed;
        }
        let name = match User::from_uid(owner) {
            Ok(Some(user)) if self.contains_group_of(&user) => return LocalAccess::Allowed,
            Ok(Some(user)) => user.name,
            Ok(None) | Err(_) => owner.to_string(),
        };
        denied(&format!("user {name} may not use this server, which belongs to another user"))
    }

    /// Returns `true` if `user` belongs to one of the allowed groups.
    fn contains_group_of(&self, user: &User) -> bool {
        self.groups.iter().any(|group| is_in_group(user, *group))
    }
}

/// Returns `true` if both ends of a connection are on this machine.
///
/// Comparing the addresses is safe, because the network stack drops packets from other machines
/// that use the receiver's own address as their source.
pub(crate) fn is_local(own: SocketAddr, peer: SocketAddr) -> bool {
    let own = own.ip().to_canonical();
    let peer = peer.ip().to_canonical();
    peer.is_loopback() || own == peer
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::Shutdown;

    use super::*;

    fn connect(to: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(to).expect("a port");
        let dialler = TcpStream::connect(listener.local_addr().expect("an address"));
        (dialler.expect("a connection"), listener.accept().expect("a connection").0)
    }

    #[test]
    fn the_owner_of_a_connection_is_identified_where_the_os_supports_it() {
        for to in ["127.0.0.1:0", "[::1]:0"] {
            let (_dialler, accepted) = connect(to);
            let own = accepted.local_addr().unwrap();
            let peer = accepted.peer_addr().unwrap();
            let is_owner = LocalUsers::default().access(own, peer) == LocalAccess::Owner;
            assert_eq!(is_owner, LocalUsers::are_identified());
        }
    }

    /// If a process sends its request and closes the connection at once, the kernel reports root as
    /// the socket's owner. The process must not get root's rights.
    #[test]
    fn a_socket_that_was_closed_at_once_has_no_owner() {
        let (mut dialler, accepted) = connect("127.0.0.1:0");
        dialler.write_all(b"request").unwrap();
        dialler.shutdown(Shutdown::Both).unwrap();
        drop(dialler);
        let own = accepted.local_addr().unwrap();
        let peer = accepted.peer_addr().unwrap();
        assert_eq!(owner_of_socket(peer, own).unwrap_or(None), None);
        assert!(matches!(LocalUsers::default().access(own, peer), LocalAccess::Denied(_)));
        assert_eq!(LocalUsers::parse("all").unwrap().access(own, peer), LocalAccess::Allowed);
    }

    #[test]
    fn local_users_and_groups_are_parsed_by_name() {
        let group = Group::from_gid(Gid::from_raw(0)).unwrap().unwrap().name;
        let root = LocalUsers::parse(&format!("root, @{group}")).unwrap();
        assert_eq!((root.users.len(), root.groups.len()), (1, 1));
        assert!(root.contains_group_of(&User::from_name("root").unwrap().unwrap()));
        assert_eq!(LocalUsers::parse("").unwrap(), LocalUsers::default());
        let error = LocalUsers::parse("no-such-user").unwrap_err();
        assert!(error.contains("no-such-user"), "{error}");
    }
}
