//! Functions that need different implementations on Linux and macOS.

use std::io::{self, Write};
use std::path::PathBuf;

use rustix::fs::StatFs;

#[cfg(target_os = "linux")]
pub use linux::*;
#[cfg(target_os = "macos")]
pub use macos::*;

#[cfg(target_os = "linux")]
mod linux {
    use std::env;
    use std::fs::File;
    use std::os::fd::IntoRawFd;

    use rustix::fs::{FsWord, MemfdFlags, memfd_create};

    use super::*;

    /// Returns the command that opens a URL in a browser, or `None` if there is no desktop session.
    pub fn browser_opener() -> Option<&'static str> {
        let is_set = |name| env::var_os(name).is_some();
        (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")).then_some("xdg-open")
    }

    /// Returns `true` if the file system keeps its data only in memory.
    pub(crate) const fn is_ram_disk(status: &StatFs) -> bool {
        const TMPFS_MAGIC: FsWord = 0x0102_1994;
        const RAMFS_MAGIC: FsWord = 0x8584_58f6;
        matches!(status.f_type, TMPFS_MAGIC | RAMFS_MAGIC)
    }

    /// Creates a private in-memory file with the given contents, and returns its path. The file
    /// exists until the process exits.
    pub(crate) fn temporary_file(contents: &[u8]) -> io::Result<PathBuf> {
        let mut file = File::from(memfd_create("temporary", MemfdFlags::CLOEXEC)?);
        file.write_all(contents)?;
        Ok(format!("/proc/self/fd/{}", file.into_raw_fd()).into())
    }
}

#[cfg(target_os = "macos")]
mod macos {
    use super::*;

    /// Returns the command that opens a URL in a browser.
    pub const fn browser_opener() -> Option<&'static str> {
        Some("open")
    }

    pub(crate) fn is_ram_disk(status: &StatFs) -> bool {
        status.f_fstypename.map(i8::cast_unsigned).starts_with(b"tmpfs\0")
    }

    /// Creates a file with the given contents, and returns its path. The file is in the user's
    /// private temporary directory, which macOS cleans up.
    pub(crate) fn temporary_file(contents: &[u8]) -> io::Result<PathBuf> {
        let (mut file, path) = tempfile::NamedTempFile::new()?.keep()?;
        file.write_all(contents)?;
        Ok(path)
    }
}
