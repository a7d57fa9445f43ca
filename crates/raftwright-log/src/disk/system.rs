//! What differs between operating systems. Syncs do not: on macOS, the standard library uses `F_FULLFSYNC`.

use std::fs::File;
use std::io;
use std::num::NonZero;
use std::os::fd::OwnedFd;

use rustix::fs::{Mode, OFlags, openat};

#[cfg(target_os = "linux")]
pub(super) use linux::*;
#[cfg(target_os = "macos")]
pub(super) use macos::*;

const FOR_WRITING: OFlags = OFlags::RDWR.union(OFlags::CLOEXEC).union(OFlags::NOFOLLOW);

#[cfg(target_os = "linux")]
mod linux {
    use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};

    use super::*;

    /// Opens a file for writes that bypass the page cache.
    pub(crate) fn open_direct(directory: &OwnedFd, name: &str) -> io::Result<File> {
        Ok(openat(directory, name, FOR_WRITING | OFlags::DIRECT, Mode::empty())?.into())
    }

    /// Begins to read these bytes into the page cache.
    pub(crate) fn read_ahead(file: &File, offset: u64, bytes: NonZero<u64>) -> io::Result<()> {
        Ok(fadvise(file, offset, Some(bytes), Advice::WillNeed)?)
    }

    /// Reserves the space for these bytes, which then read as zeros.
    pub(crate) fn allocate(file: &File, offset: u64, bytes: u64) -> rustix::io::Result<()> {
        fallocate(file, FallocateFlags::empty(), offset, bytes)
    }
}

#[cfg(target_os = "macos")]
mod macos {
    use rustix::fs::{fcntl_nocache, fcntl_rdadvise};
    use rustix::io::Errno;

    use super::*;

    pub(crate) fn open_direct(directory: &OwnedFd, name: &str) -> io::Result<File> {
        let file = openat(directory, name, FOR_WRITING, Mode::empty())?;
        fcntl_nocache(&file, true)?;
        Ok(file.into())
    }

    pub(crate) fn read_ahead(file: &File, offset: u64, bytes: NonZero<u64>) -> io::Result<()> {
        Ok(fcntl_rdadvise(file, offset, bytes.get())?)
    }

    /// APFS writes each change to a new place, so it reserves nothing. The caller writes zeros instead.
    pub(crate) const fn allocate(_: &File, _offset: u64, _bytes: u64) -> rustix::io::Result<()> {
        Err(Errno::OPNOTSUPP)
    }
}
