//! Linux implementations of the operating system specific functions.

use std::ffi::CString;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use nix::unistd::{Gid, User, getgrouplist};
use rustix::event::PollFlags;
use socket2::SockRef;

/// The `poll` event that reports that the remote end has closed the connection.
pub(crate) const CLOSED_BY_PEER: PollFlags = PollFlags::RDHUP;

/// The highest soft limit on open files that can be set when the hard limit is unlimited. No such
/// value is defined for Linux.
pub(crate) const OPEN_FILES_MAX: Option<u64> = None;

/// Returns the machine's total memory in bytes.
pub(crate) fn machine_memory() -> u64 {
    let machine = rustix::system::sysinfo();
    machine.totalram.saturating_mul(u64::from(machine.mem_unit))
}

/// Lowers the scheduling priority of the current thread. When it competes for a CPU, it gets about
/// a quarter as much CPU time as a thread with normal priority.
pub(crate) fn lower_thread_priority() {
    const NICE: i32 = 6;
    // If this is not permitted, the thread keeps its normal priority.
    let _lowered = rustix::process::setpriority_process(None, NICE);
}

/// Sets the TCP user timeout: the connection fails if the remote end accepts no data for
/// `time_limit`.
///
/// By default, TCP retransmits with exponential backoff. After a one-minute network partition, a
/// connection could then stay stalled for another minute.
///
/// # Errors
/// Fails if the connection is already broken.
pub fn set_user_timeout(socket: &impl AsFd, time_limit: Duration) -> io::Result<()> {
    SockRef::from(socket).set_tcp_user_timeout(Some(time_limit))
}

/// Returns `true` if `user` belongs to `group`. May block on the system's user database.
pub(crate) fn is_in_group(user: &User, group: Gid) -> bool {
    // A name from the user database never contains a NUL byte.
    let name = CString::new(user.name.clone()).unwrap_or_default();
    getgrouplist(&name, user.gid).is_ok_and(|groups| groups.contains(&group))
}

/// Returns the user ID that owns the TCP socket with these local and remote addresses, using the
/// `sock_diag` netlink interface.
///
/// Returns `None` if the connection is no longer established. The kernel reports root as the owner
/// of such a socket, regardless of who opened it.
pub(crate) fn owner_of_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    let Some(answer) = describe_socket(local, remote)? else { return Ok(None) };
    // These are the fields `idiag_state`, `idiag_uid` and `idiag_inode` of `struct inet_diag_msg`.
    let state = answer[HEADER_BYTES + 1];
    let user = number_at(&answer, HEADER_BYTES + 64);
    let inode = number_at(&answer, HEADER_BYTES + 68);
    Ok(user.filter(|_| state == ESTABLISHED && inode != Some(0)))
}

/// Returns the user ID that owns the socket that listens at `address`, if there is one.
pub(crate) fn owner_of_listener(address: SocketAddr) -> io::Result<Option<u32>> {
    // No connection has the remote port 0, so the kernel finds the listener that would accept one.
    let answer = describe_socket(address, SocketAddr::new(address.ip(), 0))?;
    Ok(answer.and_then(|answer| number_at(&answer, HEADER_BYTES + 64)))
}

/// Returns how many packets with data the TCP socket with these addresses has sent, and how many of
/// them were lost. Returns `None` if the kernel does not say.
pub(crate) fn packet_counts(local: SocketAddr, remote: SocketAddr) -> Option<(u64, u64)> {
    // A sandbox may forbid the query. The status then has no packet counts.
    let answer = describe_socket(local, remote).ok()??;
    // Attributes follow the message. Each starts with its length and its type.
    let mut attributes = &answer[ANSWER_BYTES..];
    let info = loop {
        let [a, b, c, d] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b])).max(4);
        if u16::from_ne_bytes([c, d]) == INET_DIAG_INFO {
            break attributes.get(4..length)?;
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    };

    // These are the fields `tcpi_data_segs_out`, `tcpi_total_retrans` and `tcpi_dsack_dups` of
    // `struct tcp_info`. A busy peer causes needless retransmissions, and reports them as duplicates.
    let sent = number_at(info, 156)?;
    let lost = number_at(info, 100)?.saturating_sub(number_at(info, 216)?);
    Some((sent.into(), lost.into()))
}

/// Returns the kernel's description of a TCP socket, or `None` if the socket does not exist.
fn describe_socket(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Vec<u8>>> {
    use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
    use rustix::net::{
        AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with,
    };

    let flags = SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, Some(SOCK_DIAG))?;
    let request = diag_request(local, remote);
    sendto(&socket, &request, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;

    let mut answer = [0; 1024];
    let (length, _) = recv(&socket, &mut answer[..], RecvFlags::empty())?;
    let kind = u16::from_ne_bytes([answer[4], answer[5]]);
    if kind != SOCK_DIAG_BY_FAMILY || length < ANSWER_BYTES {
        // An error response holds a negated errno after the header.
        let code = number_at(&answer, HEADER_BYTES).map_or(0, u32::wrapping_neg);
        let error = io::Error::from_raw_os_error(code.cast_signed());
        return if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) };
    }
    Ok(Some(answer[..length].to_vec()))
}

/// Reads a number from a kernel structure. Returns `None` if the structure is too short.
fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..)?.first_chunk().copied().map(u32::from_ne_bytes)
}

/// Size of a response without its attributes, in bytes.
const ANSWER_BYTES: usize = HEADER_BYTES + 72;

/// The type of the attribute that contains `struct tcp_info`.
const INET_DIAG_INFO: u16 = 2;

/// Size of a netlink message header (`struct nlmsghdr`) in bytes.
const HEADER_BYTES: usize = 16;

/// The netlink message type of the request and of its response.
const SOCK_DIAG_BY_FAMILY: u16 = 20;

/// The TCP state of a connection that neither end has closed.
const ESTABLISHED: u8 = 1;

/// Builds the netlink request that looks up one TCP socket (`struct inet_diag_req_v2`).
fn diag_request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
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

    let mut message = Vec::with_capacity(HEADER_BYTES + 56);
    // The netlink header: length, type, flags, sequence number and port ID.
    message.extend_from_slice(&(HEADER_BYTES as u32 + 56).to_ne_bytes());
    message.extend_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    message.extend_from_slice(&REQUEST.to_ne_bytes());
    message.extend_from_slice(&[0; 8]);
    // The request: address family, protocol, extensions and padding.
    message.extend_from_slice(&[family, TCP, 1 << (INET_DIAG_INFO - 1), 0]);
    // Match sockets in any state.
    message.extend_from_slice(&[0xff; 4]);
    // The socket's ports and addresses.
    message.extend_from_slice(&local.port().to_be_bytes());
    message.extend_from_slice(&remote.port().to_be_bytes());
    message.extend_from_slice(&address(local));
    message.extend_from_slice(&address(remote));
    // Match any interface and any cookie.
    message.extend_from_slice(&[0; 4]);
    message.extend_from_slice(&[0xff; 8]);
    message
}
