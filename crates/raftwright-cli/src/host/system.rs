//! What differs between operating systems.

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

    /// Returns the program that opens a URL, if there is a desktop.
    pub fn browser_opener() -> Option<&'static str> {
        let is_set = |name| env::var_os(name).is_some();
        (is_set("DISPLAY") || is_set("WAYLAND_DISPLAY")).then_some("xdg-open")
    }

    /// Returns `true` if a file system has its data only in memory.
    pub(crate) const fn is_ram_disk(status: &StatFs) -> bool {
        const TMPFS_MAGIC: FsWord = 0x0102_1994;
        const RAMFS_MAGIC: FsWord = 0x8584_58f6;
        matches!(status.f_type, TMPFS_MAGIC | RAMFS_MAGIC)
    }

    /// Returns the path of a private file with these contents. It is in memory, and lasts as long as the process.
    pub(crate) fn temporary_file(contents: &[u8]) -> io::Result<PathBuf> {
        let mut file = File::from(memfd_create("temporary", MemfdFlags::CLOEXEC)?);
        file.write_all(contents)?;
        Ok(format!("/proc/self/fd/{}", file.into_raw_fd()).into())
    }
}

#[cfg(target_os = "macos")]
mod macos {
    use super::*;

    /// Returns the program that opens a URL.
    pub const fn browser_opener() -> Option<&'static str> {
        Some("open")
    }

    pub(crate) fn is_ram_disk(status: &StatFs) -> bool {
        status.f_fstypename.map(i8::cast_unsigned).starts_with(b"tmpfs\0")
    }

    /// The file is in the user's own temporary directory, which the system cleans.
    pub(crate) fn temporary_file(contents: &[u8]) -> io::Result<PathBuf> {
        let (mut file, path) = tempfile::NamedTempFile::new()?.keep()?;
        file.write_all(contents).map(|()| path)
    }
}
