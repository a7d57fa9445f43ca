//! Users of this machine that may connect to a server on it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::LazyLock;

use nix::unistd::{Gid, Group, Uid, User};
use rustix::process::geteuid;

use crate::system::{is_in_group, owner_of_socket};

/// Users of this machine, apart from root and the user of the server, that may use the server without
/// a secret. Nobody by default.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalUsers {
    is_everybody: bool,
    /// Root and the user of the server need the secret, too.
    is_nobody: bool,
    users: Vec<Uid>,
    groups: Vec<Gid>,
}

/// Rights of a process that connects without the secret of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LocalAccess {
    /// It belongs to root or to the user of the server. It may create join tokens, too.
    Owner,
    /// It may use the server.
    Allowed,
    /// It may not, for this reason.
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
    /// Returns the users in a list such as `alice,@developers`. `all` stands for every user, and `@`
    /// precedes the name of a group. `none`, by itself, also shuts out root and the user of the server.
    ///
    /// # Errors
    /// A user or group does not exist, or the system cannot tell.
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
            } else {
                let known = User::from_name(name).map_err(|error| format!("{name}: {error}"))?;
                let known = known.ok_or_else(|| format!("this machine has no user {name}"))?;
                found.users.push(known.uid);
            }
        }
        Ok(found)
    }

    /// Returns `true` if this system tells which user has opened a TCP connection. macOS does not, nor does a Linux
    /// without `NETLINK_SOCK_DIAG`. There, a list of users has no effect: a node admits either all, or only its own user,
    /// whose processes prove that they can read `~/.goraft/local-secret`.
    #[must_use]
    pub fn are_identified() -> bool {
        // A kernel without the module answers as if the socket were gone, so only a real connection tells.
        static ANSWER: LazyLock<bool> = LazyLock::new(|| {
            let ask = || {
                let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
                let stream = TcpStream::connect(listener.local_addr()?)?;
                let owner = owner_of_socket(stream.local_addr()?, stream.peer_addr()?);
                io::Result::Ok(matches!(owner, Ok(Some(_))))
            };
            // Without loopback nothing is known, and all rules stay as they are.
            ask().unwrap_or(true)
        });
        *ANSWER
    }

    /// Returns all users of this machine.
    #[must_use]
    pub fn all() -> Self {
        Self { is_everybody: true, ..Self::default() }
    }

    /// Returns `true` if the list names users or groups, and not all.
    pub(crate) const fn has_names(&self) -> bool {
        !(self.is_everybody || self.users.is_empty() && self.groups.is_empty())
    }

    pub(crate) const fn is_everybody(&self) -> bool {
        self.is_everybody
    }

    pub(crate) const fn is_nobody(&self) -> bool {
        self.is_nobody
    }

    /// Checks the user at the other end of a TCP connection within this machine. May wait for the user
    /// database of the system.
    ///
    /// # Errors
    /// The reason why the user is not allowed, as text for people.
    pub fn check(&self, own: SocketAddr, peer: SocketAddr) -> Result<(), String> {
        self.access(own, peer).into_result()
    }

    /// Like [`Self::check`], for the user with this id, as a unix socket tells it.
    ///
    /// # Errors
    /// The reason why the user is not allowed, as text for people.
    pub fn check_user(&self, user: u32) -> Result<(), String> {
        self.access_of(Ok(Some(user))).into_result()
    }

    /// Returns what the user at the other end of a connection within this machine may do. May wait for
    /// the user database of the system.
    pub(crate) fn access(&self, own: SocketAddr, peer: SocketAddr) -> LocalAccess {
        self.access_of(owner_of_socket(peer, own))
    }

    fn access_of(&self, owner: io::Result<Option<u32>>) -> LocalAccess {
        if self.is_nobody {
            return LocalAccess::Denied(
                "no user of this machine may use this server without a login".into(),
            );
        }
        let owner = match owner {
            Ok(Some(owner)) => Uid::from_raw(owner),
            _ if self.is_everybody => return LocalAccess::Allowed,
            _ if !Self::are_identified() => {
                return LocalAccess::Denied("this system does not tell which user connects".into());
            }
            Ok(None) => {
                return LocalAccess::Denied(
                    "the connection ended before its user was known".into(),
                );
            }
            Err(error) => {
                return LocalAccess::Denied(format!(
                    "cannot find out which user connects: {error}"
                ));
            }
        };

        if owner.is_root() || owner.as_raw() == geteuid().as_raw() {
            return LocalAccess::Owner;
        }
        if self.is_everybody || self.users.contains(&owner) {
            return LocalAccess::Allowed;
        }
        let name = User::from_uid(owner).ok().flatten();
        if name.as_ref().is_some_and(|name| self.contains_group_of(name)) {
            return LocalAccess::Allowed;
        }
        let name =
            name.map_or_else(|| format!("user {owner}"), |name| format!("user {}", name.name));
        LocalAccess::Denied(format!(
            "{name} may not use this server, which belongs to another user"
        ))
    }

    /// Returns `true` if the user belongs to one of the groups.
    fn contains_group_of(&self, user: &User) -> bool {
        self.groups.iter().any(|group| is_in_group(user, *group))
    }
}

/// Returns `true` if both ends of a connection are on this machine. The network delivers no packet of
/// another machine that has the receiver's own address as its sender.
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
    fn the_owner_of_a_connection_is_known_where_the_system_tells() {
        for to in ["127.0.0.1:0", "[::1]:0"] {
            let (_dialler, accepted) = connect(to);
            let own = accepted.local_addr().unwrap();
            let peer = accepted.peer_addr().unwrap();
            let is_owner = LocalUsers::default().access(own, peer) == LocalAccess::Owner;
            assert_eq!(is_owner, LocalUsers::are_identified());
        }
    }

    /// The system says that root owns the socket of a process that sent its request and closed the
    /// connection.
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
    fn users_and_groups_are_named() {
        let group = Group::from_gid(Gid::from_raw(0)).unwrap().unwrap().name;
        let root = LocalUsers::parse(&format!("root, @{group}")).unwrap();
        assert_eq!((root.users.len(), root.groups.len()), (1, 1));
        assert!(root.contains_group_of(&User::from_name("root").unwrap().unwrap()));
        assert_eq!(LocalUsers::parse("").unwrap(), LocalUsers::default());
        let error = LocalUsers::parse("no-such-user").unwrap_err();
        assert!(error.contains("no-such-user"), "{error}");
    }
}
