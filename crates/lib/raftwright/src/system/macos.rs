//! macOS implementations of the operating system specific functions.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use nix::libc::{self, c_int};
use nix::sys::socket::setsockopt;
use nix::unistd::{Gid, Group, User};
use nix::{setsockopt_impl, sockopt_impl};
use rustix::event::PollFlags;
use sysctl::{Ctl, CtlValue, Sysctl};

/// The `poll` event that reports that the remote end has closed the connection.
pub(crate) const CLOSED_BY_PEER: PollFlags = PollFlags::HUP;

/// The highest soft limit on open files that can be set (`OPEN_MAX`). The hard limit is unlimited,
/// but macOS rejects that value as a soft limit.
pub(crate) const OPEN_FILES_MAX: Option<u64> = Some(10_240);

/// Socket option from `netinet/tcp.h`: the number of seconds after which TCP stops retransmitting
/// and drops the connection.
const TCP_RXT_CONNDROPTIME: c_int = 0x80;

/// Returns the machine's total memory in bytes, or zero if it cannot be determined.
pub(crate) fn machine_memory() -> u64 {
    match Ctl::new("hw.memsize").and_then(|size| size.value()) {
        Ok(CtlValue::S64(bytes)) => bytes.cast_unsigned(),
        Ok(CtlValue::U64(bytes) | CtlValue::Ulong(bytes)) => bytes,
        _ => 0,
    }
}

/// Does nothing. On macOS the nice value applies to the whole process, so changing it for
/// background work would also delay heartbeats.
pub(crate) const fn lower_thread_priority() {}

/// Sets the TCP user timeout: the connection fails if the remote end accepts no data for
/// `time_limit`, rounded up to whole seconds.
///
/// By default, TCP retransmits with exponential backoff. After a one-minute network partition, a
/// connection could then stay stalled for another minute.
///
/// # Errors
/// Fails if the connection is already broken.
pub fn set_user_timeout(socket: &impl AsFd, time_limit: Duration) -> io::Result<()> {
    sockopt_impl!(DropTime, SetOnly, libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, u32);
    let seconds = u32::try_from(time_limit.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    Ok(setsockopt(socket, DropTime, &seconds)?)
}

/// Returns `true` if `user` belongs to `group`. May block on the system's user database.
pub(crate) fn is_in_group(user: &User, group: Gid) -> bool {
    let has_user = |group: Option<Group>| group.is_some_and(|it| it.mem.contains(&user.name));
    user.gid == group || Group::from_gid(group).is_ok_and(has_user)
}

/// Always fails, because macOS has no public API to find the owner of a TCP socket. Local processes
/// authenticate with the local secret file instead.
pub(crate) fn owner_of_socket(_local: SocketAddr, _remote: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always fails, like [`owner_of_socket`].
pub(crate) fn owner_of_listener(_address: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Always returns `None`, because reading the counts needs `unsafe` code on macOS.
pub(crate) const fn packet_counts(_local: SocketAddr, _remote: SocketAddr) -> Option<(u64, u64)> {
    None
}
