//! Users of this machine that may connect to a server on it.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::unistd::{Gid, Group, Uid, User, getgrouplist};
use rustix::process::geteuid;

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
            Ok(None) => {
                return LocalAccess::Denied(
                    "the connection ended before its user was known".into(),
                );
            }
            Err(error) => {
                let what = format!("the system does not tell which user connects: {error}");
                return LocalAccess::Denied(what);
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
        let name = std::ffi::CString::new(user.name.clone()).unwrap_or_default();
        !self.groups.is_empty()
            && getgrouplist(&name, user.gid)
                .is_ok_and(|groups| groups.iter().any(|group| self.groups.contains(group)))
    }
}

/// Returns the user who owns the socket at `local` that is connected to `remote`. Returns `None` if
/// that socket is not established any more: the system then names root as its owner, whoever it was.
fn owner_of_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
    };

    const ANSWER_BYTES: usize = HEADER_BYTES + 72;
    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(SOCK_DIAG))?;
    let question = socket_question(local, remote);
    sendto(&socket, &question, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;

    let mut answer = [0; 1024];
    let (length, _) = recv(&socket, &mut answer[..], RecvFlags::empty())?;
    let number = |at: usize| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| answer[at + byte]));
    let kind = u16::from_ne_bytes([answer[4], answer[5]]);
    if kind != SOCK_DIAG_BY_FAMILY || length < ANSWER_BYTES {
        let code = 0_u32.wrapping_sub(number(HEADER_BYTES));
        let error = io::Error::from_raw_os_error(i32::try_from(code).unwrap_or(0));
        return if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }

    let state = answer[HEADER_BYTES + 1];
    let user = number(HEADER_BYTES + 64);
    let inode = number(HEADER_BYTES + 68);
    Ok((state == ESTABLISHED && inode != 0).then_some(user))
}

/// Bytes of a netlink message before its contents.
const HEADER_BYTES: usize = 16;

/// Kind of the question and of its answer.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// State of a TCP socket whose connection neither end has closed.
const ESTABLISHED: u8 = 1;

/// Returns the netlink message that asks for one TCP socket: `struct inet_diag_req_v2`.
fn socket_question(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    const REQUEST: u16 = 1;
    const TCP: u8 = 6;
    let local = canonical(local);
    let remote = canonical(remote);
    let family: u8 = if local.is_ipv4() { 2 } else { 10 };
    let address = |of: SocketAddr| {
        let mut bytes = [0; 16];
        match of.ip() {
            IpAddr::V4(ip) => bytes[..4].copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => bytes.copy_from_slice(&ip.octets()),
        }
        bytes
    };
    let mut text = Vec::with_capacity(HEADER_BYTES + 56);
    text.extend_from_slice(&(HEADER_BYTES as u32 + 56).to_ne_bytes());
    text.extend_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    text.extend_from_slice(&REQUEST.to_ne_bytes());
    text.extend_from_slice(&[0; 8]);
    text.extend_from_slice(&[family, TCP, 0, 0]);
    // Sockets in all states, on any interface, with any cookie.
    text.extend_from_slice(&[0xff; 4]);
    text.extend_from_slice(&local.port().to_be_bytes());
    text.extend_from_slice(&remote.port().to_be_bytes());
    text.extend_from_slice(&address(local));
    text.extend_from_slice(&address(remote));
    text.extend_from_slice(&[0; 4]);
    text.extend_from_slice(&[0xff; 8]);
    text
}

/// Returns an address in its own family: `127.0.0.1` for `::ffff:127.0.0.1`.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns `true` if both ends of a connection are on this machine. The network delivers no packet of
/// another machine that has the receiver's own address as its sender.
pub(crate) fn is_local(own: SocketAddr, peer: SocketAddr) -> bool {
    let own = canonical(own).ip();
    let peer = canonical(peer).ip();
    peer.is_loopback() || own == peer
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;

    fn connect(to: &str) -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind(to).expect("a port");
        let dialler = TcpStream::connect(listener.local_addr().expect("an address"));
        (dialler.expect("a connection"), listener.accept().expect("a connection").0)
    }

    #[test]
    fn the_owner_of_a_connection_is_known() {
        for to in ["127.0.0.1:0", "[::1]:0"] {
            let (_dialler, accepted) = connect(to);
            let own = accepted.local_addr().unwrap();
            let peer = accepted.peer_addr().unwrap();
            assert_eq!(owner_of_socket(peer, own).unwrap(), Some(geteuid().as_raw()));
            assert_eq!(LocalUsers::default().access(own, peer), LocalAccess::Owner);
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
        assert_eq!(owner_of_socket(peer, own).unwrap(), None);
        assert!(matches!(LocalUsers::default().access(own, peer), LocalAccess::Denied(_)));
        assert_eq!(LocalUsers::parse("all").unwrap().access(own, peer), LocalAccess::Allowed);
    }

    #[test]
    fn users_and_groups_are_named() {
        let root = LocalUsers::parse("root, @root").unwrap();
        assert_eq!((root.users.len(), root.groups.len()), (1, 1));
        assert!(root.contains_group_of(&User::from_name("root").unwrap().unwrap()));
        assert_eq!(LocalUsers::parse("").unwrap(), LocalUsers::default());
        let error = LocalUsers::parse("no-such-user").unwrap_err();
        assert!(error.contains("no-such-user"), "{error}");
    }
}
