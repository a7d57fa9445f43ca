//! The local secret, by which the processes of one user recognise each other where the system
//! [does not tell](crate::LocalUsers::are_identified) who connects.
//!
//! It is a file that only this user can read. A node creates it, and accepts it only from its own machine. A process that
//! has no other secret proves that it knows this one, in the same handshake as for the secret of a cluster.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::security::secret::Secret;

/// The file, as messages name it.
pub(crate) const NAME: &str = "~/.goraft/local-secret";

fn path() -> io::Result<PathBuf> {
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let home = home.ok_or_else(|| io::Error::other("HOME is not set"))?;
    Ok(home.join(NAME.trim_start_matches("~/")))
}

/// Reads the local secret. It fails if another user may know it.
pub(crate) fn read() -> io::Result<Secret> {
    let file = File::open(path()?)?;
    let metadata = file.metadata()?;
    if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other("other users can access it, so remove it"));
    }
    Secret::parse(&io::read_to_string(file)?).map_err(io::Error::other)
}

/// Creates the local secret if there is none, and checks that it can be used.
pub(crate) fn prepare() -> io::Result<()> {
    match read() {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        found => return found.map(drop),
    }
    match Secret::create_file(path()?) {
        // Members start at the same time.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => read().map(drop),
        created => created,
    }
}
