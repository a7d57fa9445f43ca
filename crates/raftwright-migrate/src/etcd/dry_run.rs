//! Checks whether an import would succeed on this member, without changing anything. etcd may be
//! running meanwhile.

use std::fs::File;
use std::io::{self, ErrorKind};

use raftwright_etcd::Directory;
use raftwright_log::disk_budget::Volume;
use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::offer::{hash_database, peer_addresses, read_directory};
use super::{Import, ImportError, learner_warnings};
use crate::import::Plan;

/// How often to read the files of a running etcd before believing an error. etcd reuses a page of
/// its database two transactions after it has replaced that page, and deletes old WAL files.
const READ_ATTEMPTS: usize = 20;

/// An import needs disk space for about this many copies of the database: one that it downloads or
/// builds in temporary files, and the final one.
const DATABASE_COPIES: u64 = 2;

/// The dry run contacts no other member, so it cannot tell whether one is dead.
const EVERY_VOTER_WARNING: &str = "the import waits for every voter; check them with etcdctl endpoint \
    health --cluster, and remove a dead member first: etcdctl member remove";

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
    /// Runs the checks of an import that need no other member. The directory must contain etcd data.
    ///
    /// # Errors
    /// Returns the error with which [`Self::run`] would fail.
    pub fn dry_run(&self) -> Result<ImportPreview, ImportError> {
        self.check_settings()?;
        let is_running = match self.refuse_running_etcd() {
            Err(ImportError::Locked { .. }) => true,
            result => result.map(|()| false)?,
        };
        let mut read = read_directory(self.dir, self.wal_dir);
        for _ in 1..READ_ATTEMPTS {
            if read.is_ok() || !is_running {
                break;
            }
            read = read_directory(self.dir, self.wal_dir);
        }
        let directory = read?;
        let mut preview = ImportPreview::default();
        preview.warnings.extend(self.check_v2_keys(&directory)?);
        preview.warnings.extend(self.check_volumes()?);
        let offer = self.offer_of(&directory, 0);
        Plan::alone(&offer)?;
        if offer.voters().count() > 1 && !offer.is_restored {
            preview.warnings.push(EVERY_VOTER_WARNING.into());
        }
        preview.warnings.extend(learner_warnings(&offer));

        let unreadable = |error| ImportError::of_file(&directory.database, error);
        let database = File::open(&directory.database).map_err(unreadable)?;
        let bytes = database.metadata().map_err(unreadable)?.len();
        let version = match directory.version.strip_suffix(".0") {
            Some(version) => format!("etcd {version}"),
            None => "etcd".into(),
        };
        preview.facts.push(format!(
            "{version} has a database of {} MiB up to log index {}, and a log up to index {}",
            bytes.div_ceil(1 << 20),
            directory.consistent_index,
            directory.last_index
        ));
        match hash_database(&database, &directory.database) {
            Ok(_) => preview.facts.push("the keys are readable and within the limits".into()),
            Err(ImportError::File { source, .. })
                if is_running && source.kind() != ErrorKind::InvalidInput =>
            {
                preview.warnings.push(format!(
                    "not all keys could be read, probably because etcd is changing them: {source}"
                ));
            }
            Err(error) => return Err(error),
        }
        self.preview_members(&directory, &mut preview);
        self.check_space(bytes, &mut preview)?;
        Ok(preview)
    }

    fn preview_members(&self, directory: &Directory, preview: &mut ImportPreview) {
        preview.has_peers = directory.members.len() > 1;
        let mut names = Vec::new();
        for member in &directory.members {
            let urls = member.peer_urls().join(" and ");
            names.push(if member.is_learner { format!("{urls} (learner)") } else { urls });
        }
        preview.facts.push(format!("the members are {}", names.join(", ")));

        let Some(own) = directory.members.iter().find(|it| it.id == directory.member_id) else {
            let text = "this member is not in its own member list, so it would wait to be added";
            return preview.warnings.push(text.into());
        };
        if !peer_addresses(own).any(|listed| listed.is_same_address(self.address)) {
            preview.warnings.push(format!(
                "etcd lists this member at {}, but its address would be {}; unless it is moving \
                 there, correct --initial-advertise-peer-urls",
                own.peer_urls().join(" and "),
                self.address
            ));
        }
    }

    /// Checks that the data directory is writable, and has room for a database of `bytes` bytes.
    fn check_space(&self, bytes: u64, preview: &mut ImportPreview) -> Result<(), ImportError> {
        match access(self.dir, Access::WRITE_OK) {
            // A careful operator mounts the directory read-only for a dry run.
            Err(Errno::ROFS) => preview.warnings.push(format!(
                "{} is read-only here, but must be writable for the import",
                self.dir.display()
            )),
            result => result.map_err(io::Error::from).map_err(self.failed())?,
        }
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
