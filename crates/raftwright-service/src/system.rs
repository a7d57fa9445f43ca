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
