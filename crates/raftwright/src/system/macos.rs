//! What macOS has in place of the calls of Linux.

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

/// The event of `poll` that says that the other end has closed a connection.
pub(crate) const CLOSED_BY_PEER: PollFlags = PollFlags::HUP;

/// `OPEN_MAX`. The hard limit is infinite, but cannot be set as the soft one.
pub(crate) const OPEN_FILES_MAX: Option<u64> = Some(10_240);

/// From `netinet/tcp.h`: the seconds after which retransmissions stop, and the connection is dropped.
const TCP_RXT_CONNDROPTIME: c_int = 0x80;

/// Returns the memory of the machine in bytes; zero if the system does not tell.
pub(crate) fn machine_memory() -> u64 {
    match Ctl::new("hw.memsize").and_then(|size| size.value()) {
        Ok(CtlValue::S64(bytes)) => bytes.cast_unsigned(),
        Ok(CtlValue::U64(bytes) | CtlValue::Ulong(bytes)) => bytes,
        _ => 0,
    }
}

/// Leaves the priority as it is. Niceness belongs to the whole process here, and would slow down the heartbeats, too.
pub(crate) const fn lower_thread_priority() {}

/// Makes a connection fail if the other end takes none of the sent data for this long. By default the system
/// retransmits at growing intervals, and after a minute's partition it would wait another minute.
///
/// # Errors
/// The connection is broken already.
pub fn set_user_timeout(socket: &impl AsFd, time_limit: Duration) -> io::Result<()> {
    sockopt_impl!(DropTime, SetOnly, libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, u32);
    let seconds = u32::try_from(time_limit.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
    Ok(setsockopt(socket, DropTime, &seconds)?)
}

/// Returns `true` if the user belongs to the group. May wait for the user database.
pub(crate) fn is_in_group(user: &User, group: Gid) -> bool {
    let has_user = |group: Option<Group>| group.is_some_and(|it| it.mem.contains(&user.name));
    user.gid == group || Group::from_gid(group).is_ok_and(has_user)
}

/// Fails, because no public interface tells who owns a TCP socket. The local secret takes its place.
pub(crate) fn owner_of_socket(_local: SocketAddr, _remote: SocketAddr) -> io::Result<Option<u32>> {
    Err(io::ErrorKind::Unsupported.into())
}
