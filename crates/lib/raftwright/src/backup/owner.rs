//! Lets root create files as the owner of a directory.
//!
//! Operators often run a restore as root, while the service runs as another user. The new files
//! must belong to that user, or the service cannot start.

use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid};
use rustix::fs::{Mode, OFlags, open};

/// A guard that switches a root process to another effective user until it is dropped. The switch
/// affects all threads of the process.
///
/// This is safer than creating files as root and calling `chown` afterwards. A user who modifies
/// the directory at the same time, for example by planting a symbolic link, cannot gain access to
/// other users' files.
#[derive(Debug)]
pub struct AsOwner {
    /// The effective group ID to restore on drop.
    group: Gid,
}

impl AsOwner {
    /// Switches to the owner of `path`, or to the owner of its nearest existing ancestor if `path`
    /// does not exist.
    ///
    /// If `dir_to_chown` is given, that directory is first assigned to the same owner. Returns
    /// `None` and does nothing if the process is not running as root, or if the owner is root.
    ///
    /// # Errors
    /// Fails if the operating system rejects the change of owner or user.
    pub fn of(path: &Path, dir_to_chown: Option<&Path>) -> io::Result<Option<Self>> {
        // The owner is only used by root, which can examine every path that exists.
        let found = std::path::absolute(path)?.ancestors().find_map(|path| path.metadata().ok());
        let Some(metadata) = found.filter(|found| geteuid().is_root() && found.uid() != 0) else {
            return Ok(None);
        };
        if let Some(dir_to_chown) = dir_to_chown {
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            fchown(
                open(dir_to_chown, flags, Mode::empty())?,
                Some(metadata.uid()),
                Some(metadata.gid()),
            )?;
        }
        let acting = Self { group: getegid() };
        setegid(Gid::from_raw(metadata.gid()))?;
        seteuid(Uid::from_raw(metadata.uid()))?;
        Ok(Some(acting))
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        // If this fails, the next operation that needs root reports an error.
        let _returned = seteuid(Uid::from_raw(0)).and_then(|()| setegid(self.group));
    }
}
