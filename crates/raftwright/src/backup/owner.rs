//! Root repairs the directories of a service that runs as another user. The files that it creates there must
//! belong to this user, or the service cannot start.

use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::Path;

use nix::unistd::{Gid, Uid, getegid, geteuid, setegid, seteuid};
use rustix::fs::{Mode, OFlags, open};

/// Root acts as another user until this value is dropped, in all threads of the process. Unlike a later `chown`, this gives a user who changes
/// the directory meanwhile no way to other people's files.
#[derive(Debug)]
pub struct AsOwner {
    /// Group to return to.
    group: Gid,
}

impl AsOwner {
    /// Acts as the owner of `path`, or of the nearest directory above it that exists. That user first gets the
    /// directory `dir_to_chown`. Does nothing unless this process is root, and the owner is not.
    ///
    /// # Errors
    /// The system refuses the change.
    pub fn of(path: &Path, dir_to_chown: Option<&Path>) -> io::Result<Option<Self>> {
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
        // If this fails, the next step that needs root reports its error.
        let _returned = seteuid(Uid::from_raw(0)).and_then(|()| setegid(self.group));
    }
}
