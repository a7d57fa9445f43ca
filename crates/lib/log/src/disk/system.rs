//! File operations that differ between Linux and macOS. fsync needs no special case here, because
//! the standard library already uses `F_FULLFSYNC` on macOS.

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
    use rustix::io::{ReadWriteFlags, preadv2};

    use super::*;

    /// Opens a file for writes that bypass the page cache.
    pub(crate) fn open_direct(directory: &OwnedFd, name: &str) -> io::Result<File> {
        Ok(openat(directory, name, FOR_WRITING | OFlags::DIRECT, Mode::empty())?.into())
    }

    /// Starts reading a byte range into the page cache.
    pub(crate) fn read_ahead(file: &File, offset: u64, bytes: NonZero<u64>) -> io::Result<()> {
        Ok(fadvise(file, offset, Some(bytes), Advice::WillNeed)?)
    }

    /// Reads as many of the bytes as are in the page cache.
    pub(crate) fn read_without_waiting(
        file: &File,
        buffer: &mut [u8],
        offset: u64,
    ) -> rustix::io::Result<usize> {
        preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT)
    }

    /// Allocates disk space for the first `bytes` bytes of an empty file, which then read as zeros.
    pub(crate) fn allocate(file: &File, bytes: u64) -> rustix::io::Result<()> {
        fallocate(file, FallocateFlags::empty(), 0, bytes)
    }

    /// Frees the disk space of a byte range, which then reads as zeros.
    pub(crate) fn punch_hole(file: &File, offset: u64, bytes: u64) -> rustix::io::Result<()> {
        fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, bytes)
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

    /// Always fails, because macOS has no such read.
    pub(crate) const fn read_without_waiting(
        _: &File,
        _buffer: &mut [u8],
        _offset: u64,
    ) -> rustix::io::Result<usize> {
        Err(Errno::OPNOTSUPP)
    }

    /// Always fails, so that the caller writes zeros instead. APFS is copy-on-write, so allocating
    /// in advance would not reserve anything.
    pub(crate) const fn allocate(_: &File, _bytes: u64) -> rustix::io::Result<()> {
        Err(Errno::OPNOTSUPP)
    }

    /// Always fails, because `rustix` has no safe wrapper for `F_PUNCHHOLE`.
    pub(crate) const fn punch_hole(_: &File, _offset: u64, _bytes: u64) -> rustix::io::Result<()> {
        Err(Errno::OPNOTSUPP)
    }
}
