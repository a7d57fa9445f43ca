//! The local secret, which lets processes of the same OS user authenticate to each other on systems
//! that [cannot identify](crate::LocalUsers::are_identified) the user behind a TCP connection.
//!
//! The local secret is a file that only its owner can read. A node creates the file, and accepts
//! the secret only on connections from the same machine. A process that has no other secret uses
//! the local secret in the same handshake as a cluster secret.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::process::geteuid;

use crate::security::secret::Secret;

/// The path of the file, as it appears in messages.
pub(crate) const NAME: &str = "~/.goraft/local-secret";

fn path() -> io::Result<PathBuf> {
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let home = home.ok_or_else(|| io::Error::other("HOME is not set"))?;
    Ok(home.join(NAME.trim_start_matches("~/")))
}

/// Reads the local secret. Fails if the file belongs to another user or is accessible to other
/// users.
pub(crate) fn read() -> io::Result<Secret> {
    let file = File::open(path()?)?;
    let metadata = file.metadata()?;
    if metadata.uid() != geteuid().as_raw() || metadata.mode() & 0o077 != 0 {
        return Err(io::Error::other("other users can access it; delete the file"));
    }
    Secret::parse(&io::read_to_string(file)?).map_err(io::Error::other)
}

/// Creates the local secret if it does not exist, and otherwise checks that it is usable.
pub(crate) fn prepare() -> io::Result<()> {
    match read() {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        found => return found.map(drop),
    }
    match Secret::create_file(path()?) {
        // Another member that is starting at the same time created the file first.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => read().map(drop),
        created => created,
    }
}
