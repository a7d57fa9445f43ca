//! Checks whether an import would succeed on this member, without changing anything. etcd may be
//! running meanwhile.
//!
//! The dry run calls the import's own steps, up to building the store, which it then discards. It only
//! adds checks for what would make the import wait, or fail while it writes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use raftwright_etcd_api::Directory;
use raftwright_log::disk_budget::Volume;
use raftwright_log::is_data_dir;
use raftwright_log::layout::MEMBER_DIR;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::meeting::Answer;
use super::offer::{hash_database, is_in_use, read_unlocked};
use super::{Import, ImportError, has_etcd_data, learner_warnings, reject_live_cluster};
use crate::import::{Offer, Plan};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An import needs disk space for about this many copies of the database: one that it downloads or
/// builds in temporary files, and the final one.
const DATABASE_COPIES: u64 = 2;

/// What a TCP connection from this member does not prove.
const PEER_WARNINGS: [&str; 2] = [
    "not checked: every voter must be healthy, and members must be able to dial each other in both \
     directions; repeat this dry run on every member",
    "not checked: members do not speak HTTP to each other, so a proxy or service mesh between them \
     must forward TCP unchanged",
];

/// What a dry run has found in a directory that can be imported.
#[derive(Debug, Default)]
pub struct ImportPreview {
    /// Describes etcd's data, one sentence per item.
    pub facts: Vec<String>,
    /// What the operator should know before the import, and what could not be checked.
    pub warnings: Vec<String>,
    /// Whether etcd has other members.
    pub has_peers: bool,
}

impl Import<'_> {
    /// Rehearses the import. Returns `None` if the directory contains no data.
    ///
    /// # Errors
    /// Returns the error with which [`Self::run`] would fail, or the reason why it would wait.
    pub fn dry_run(&self) -> Result<Option<ImportPreview>, ImportError> {
        self.check_layout()?;
        let mut preview = ImportPreview::default();
        if self.files().moved().map_err(self.failed())?.is_some() {
            preview
                .warnings
                .push("an unfinished import would resume, and needs every voter".into());
        } else if has_etcd_data(self.dir) {
            self.rehearse(&mut preview)?;
        } else if is_data_dir(self.dir) {
            preview.facts.push("it belongs to this server, so there is nothing to import".into());
        } else {
            return Ok(None);
        }
        Ok(Some(preview))
    }

    fn rehearse(&self, preview: &mut ImportPreview) -> Result<(), ImportError> {
        self.check_settings()?;
        let modified = || {
            let time = fs::metadata(self.files().database()).and_then(|it| it.modified());
            time.map_err(self.failed())
        };
        let before = modified()?;
        let directory = read_unlocked(self.dir, self.wal_dir)?;
        preview.warnings.extend(self.check_directory(&directory)?);
        let offer = self.offer_of(&directory, 0);
        // Keep the history, as an import with all voters does.
        let plan = Plan { keeps_revisions: !offer.is_restored, ..Plan::alone(&offer)? };

        let unreadable = |error| ImportError::of_file(&directory.database, error);
        let database = File::open(&directory.database).map_err(unreadable)?;
        let bytes = database.metadata().map_err(unreadable)?.len();
        preview.facts.extend(describe(&directory, bytes));
        self.check_space(bytes)?;

        let mut read = hash_database(&database, &directory.database).map(drop);
        if self.is_read_only()? {
            preview.warnings.push(format!(
                "{} is read-only here, so the keys were not converted; it must be writable for the \
                 import",
                self.dir.display()
            ));
        } else if read.is_ok() {
            read = self.load(&database, directory.tail, &plan).map(drop);
        }
        match read {
            Ok(()) => preview.facts.push("the keys are readable and within the limits".into()),
            Err(ImportError::File { source, .. })
                if matches!(source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
                    && modified()? != before =>
            {
                preview.warnings.push(format!(
                    "not all keys could be read, probably because etcd is changing them: {source}"
                ));
            }
            Err(error) => return Err(error),
        }
        self.check_voters(&offer, preview)
    }

    /// Checks that this member would take part in the import, and can connect to the other voters.
    fn check_voters(&self, own: &Offer, preview: &mut ImportPreview) -> Result<(), ImportError> {
        let mut answers = BTreeMap::new();
        let mut unreachable = Vec::new();
        for (id, voter) in own.voters().filter(|(id, _)| *id != own.member) {
            match connect(&voter.addresses) {
                Ok(address) => answers.extend([(address, Answer::Other("it is running".into()))]),
                Err(why) => unreachable.push(format!("etcd member {id:x} ({why})")),
            }
        }
        if self.force_new_cluster {
            preview.warnings.push("--force-new-cluster would drop all other members".into());
            return reject_live_cluster(own, &answers);
        }
        if own.is_restored {
            // Such a directory is imported without the other members.
            return Ok(());
        }
        if !own.voters().any(|(id, _)| id == own.member) {
            return Err(ImportError::NotVoter);
        }
        if !unreachable.is_empty() {
            let error = ImportError::Unreachable(unreachable.join(" and "));
            // If etcd is stopped here, the others may also have been stopped for the swap.
            if is_in_use(self.dir) {
                return Err(error);
            }
            preview.warnings.push(error.to_string());
        }
        preview.has_peers = own.members.len() > 1;
        if preview.has_peers {
            preview.warnings.extend(PEER_WARNINGS.map(String::from));
        }
        preview.warnings.extend(learner_warnings(own));
        Ok(())
    }

    /// Returns `true` on a read-only mount, which a careful operator uses for a dry run. Fails if this
    /// user may not replace `member/`.
    fn is_read_only(&self) -> Result<bool, ImportError> {
        for dir in [self.dir.to_owned(), self.dir.join(MEMBER_DIR)] {
            match access(&dir, Access::WRITE_OK) {
                Ok(()) => {}
                Err(Errno::ROFS) => return Ok(true),
                Err(error) => return Err(ImportError::Io { dir, source: error.into() }),
            }
        }
        Ok(false)
    }

    /// Checks that the data directory has room for a database of `bytes` bytes.
    fn check_space(&self, bytes: u64) -> Result<(), ImportError> {
        let needed = bytes.saturating_mul(DATABASE_COPIES);
        match Volume::of(self.dir).free.known() {
            Some(free) if free < needed => {
                let what = format!(
                    "the import needs about {} MiB, but only {} MiB are free; etcdctl defrag may \
                     shrink the database",
                    needed >> 20,
                    free >> 20
                );
                Err(self.failed()(io::Error::new(ErrorKind::StorageFull, what)))
            }
            _ => Ok(()),
        }
    }
}

/// Describes a directory whose database has `bytes` bytes.
fn describe(directory: &Directory, bytes: u64) -> [String; 2] {
    let version = match directory.version.strip_suffix(".0") {
        Some(version) => format!("etcd {version}"),
        None => "etcd".into(),
    };
    let data = format!(
        "{version} has a database of {} MiB up to log index {}, and a log up to index {} of \
         term {}",
        bytes.div_ceil(1 << 20),
        directory.consistent_index,
        directory.last_index,
        directory.last_term
    );
    let mut names = Vec::new();
    for member in &directory.members {
        let urls = member.peer_urls().join(" and ");
        names.push(if member.is_learner { format!("{urls} (learner)") } else { urls });
    }
    [data, format!("the members are {}", names.join(", "))]
}

/// Returns the first of a member's addresses that accepts a connection, or else the last error.
fn connect(addresses: &[String]) -> Result<String, String> {
    let mut why = "it has no TCP address".to_owned();
    for address in addresses {
        match address.to_socket_addrs() {
            Ok(found) => {
                for socket in found {
                    match TcpStream::connect_timeout(&socket, CONNECT_TIMEOUT) {
                        Ok(_) => return Ok(address.clone()),
                        Err(error) => why = format!("{address}: {error}"),
                    }
                }
            }
            Err(error) => why = format!("{address}: {error}"),
        }
    }
    Err(why)
}
