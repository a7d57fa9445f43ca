//! The calls that only Linux has.

use std::ffi::CString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::unistd::{Gid, User, getgrouplist};
use rustix::event::PollFlags;
use socket2::SockRef;

/// The event of `poll` that says that the other end has closed a connection.
pub(crate) const CLOSED_BY_PEER: PollFlags = PollFlags::RDHUP;

/// Highest limit on open files that a process may set, if its hard limit is infinite.
pub(crate) const OPEN_FILES_MAX: Option<u64> = None;

/// Returns the memory of the machine in bytes.
pub(crate) fn machine_memory() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram.saturating_mul(u64::from(machine.mem_unit))
}

/// Lets this thread give way to others: it gets a quarter of the processor time that a busy one gets.
pub(crate) fn lower_thread_priority() {
    const NICE: i32 = 6;
    // Where it is not allowed, the thread keeps its normal priority.
    let _lowered = rustix::process::setpriority_process(None, NICE);
}

/// Makes a connection fail if the other end takes none of the sent data for this long. By default the system
/// retransmits at growing intervals, and after a minute's partition it would wait another minute.
///
/// # Errors
/// The connection is broken already.
pub fn set_user_timeout(socket: &impl AsFd, time_limit: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(time_limit))
}

/// Returns `true` if the user belongs to the group. May wait for the user database.
pub(crate) fn is_in_group(user: &User, group: Gid) -> bool {
    let name = CString::new(user.name.clone()).unwrap_or_default();
    getgrouplist(&name, user.gid).is_ok_and(|groups| groups.contains(&group))
}

/// Returns the user who owns the socket at `local` that is connected to `remote`. Returns `None` if
/// that socket is not established any more: the system then names root as its owner, whoever it was.
pub(crate) fn owner_of_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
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
    let [local, remote] =
        [local, remote].map(|at| SocketAddr::new(at.ip().to_canonical(), at.port()));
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
