//! Code that differs between Linux and macOS.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::SocketAddr;

/// Parses a Unix socket address in systemd's notation: a path, or `@` followed by an abstract
/// socket name.
#[cfg(target_os = "linux")]
pub(crate) fn unix_address(name: &OsStr) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::ffi::OsStrExt;

    match name.as_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name),
        _ => SocketAddr::from_pathname(name),
    }
}

#[cfg(target_os = "macos")]
pub(crate) fn unix_address(name: &OsStr) -> io::Result<SocketAddr> {
    SocketAddr::from_pathname(name)
}

/// Limits the data that waits in the kernel for a client to read. By default, each frozen client could
/// hold megabytes there, and a slow client's progress would show only after it has read them.
#[cfg(target_os = "linux")]
pub(crate) fn limit_unsent(socket: &socket2::Socket) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(128 * 1024)
}

/// Send buffers are small on macOS.
#[cfg(target_os = "macos")]
pub(crate) fn limit_unsent(_: &socket2::Socket) -> io::Result<()> {
    Ok(())
}
