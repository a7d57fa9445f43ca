//! A new cluster from the data of an old one, or from the state of another system.

use std::fs;
use std::io::{self, Read};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use raftwright_core::{LogId, Membership};
use raftwright_log::{RealDisk, SnapshotReader, Snapshots, member_dir};
use raftwright_server::replica::Machine;
use raftwright_server::storage::recovery::{FirstState, InitialMembers, Origin};
use raftwright_server::storage::snapshots::restore_from_reader;
use raftwright_server::{DynStateMachine, Hosted};

use super::new_dir::{NewDataDir, parent_of};
use super::save::file_name;
use super::source::SourceKind;
use super::survivor::OldDir;
use super::{AsOwner, NewCluster, Source, Survivor, random_token};
use crate::join::file_failure;
use crate::users::Users;
use crate::{
    Address, AddressList, Builder, DiskStateMachine, Entry, Failure, FailureClass, Secret,
    Snapshot, StateMachine,
};

/// A state that was read and checked, for a member of a new cluster. No data directory is changed yet.
#[derive(Debug)]
#[must_use = "nothing is restored before `create`"]
pub struct Restore {
    /// The cluster that [`Self::create`] makes.
    pub new: NewCluster,
    /// What was restored from a [continuous backup](Source::backup); `None` for other sources.
    #[cfg(feature = "backup")]
    pub report: Option<super::RestoreReport>,
    /// What a [survivor](Source::survivor) knows of its lost cluster; `None` for other sources.
    pub survivor: Option<Survivor>,
    initial_members: InitialMembers,
    machine: Machine,
    /// File from which the state is copied, if the machine has not loaded it.
    unloaded: Option<SnapshotReader>,
    /// File for a new secret. A member that has data never creates one at its start.
    secret_file: Option<PathBuf>,
    /// The directory that is replaced. Callers can change `survivor`, so the safety checks do not rely on that.
    pub(super) old_dir: Option<OldDir>,
}

impl Builder {
    /// Reads and checks `source`, to make this node a member of a new cluster with that state. [`Restore::create`] then
    /// writes the data directory, and the node starts as usual. `create` is the same as for [`Self::start`].
    ///
    /// To begin with several members, restore the same file or backup on each member in [`Self::cluster`], with the same
    /// list and [token](Source::token). Members that differ in one of them refuse each other. Without a list, this node
    /// is the only member.
    ///
    /// Restore when an operator asks for it, never at each start. A member that has lost its data while its cluster
    /// works is replaced, not restored.
    ///
    /// # Errors
    /// Nothing was changed. The source is missing, corrupt, too new or of another state machine, or:
    /// - [`FailureClass::Usage`]: the list lacks this node, or several members have no token;
    /// - [`FailureClass::Identity`]: the directory is not empty, or the survivor was removed from its cluster;
    /// - [`FailureClass::Locked`]: the survivor still runs;
    /// - [`FailureClass::Refused`]: the continuous backup does not have the point;
    /// - [`FailureClass::OtherSecret`]: the continuous backup needs another key.
    pub fn restore<M: StateMachine>(
        &self,
        source: Source<'_>,
        create: impl Fn() -> M + Send + Sync + 'static,
    ) -> Result<Restore, Failure> {
        let state = Hosted::new(create);
        match source.kind {
            SourceKind::File(file) => Ok(self.read_file(file, source.token, state)?.0),
            #[cfg(feature = "backup")]
            SourceKind::Backup(backup, until) => self.read_backup(backup, until, source, state),
            SourceKind::Survivor => self.read_survivor(state, source.progress),
        }
    }

    /// Like [`Self::restore`], for [`Self::start_on_disk`]. Each [`Source`] says what it does to the database. Open the
    /// database again for the first start.
    ///
    /// # Errors
    /// The same as for [`Self::restore`]; [`FailureClass::OtherDatabase`] if the database is not new, or does not
    /// belong to the survivor's directory.
    pub fn restore_on_disk<M: DiskStateMachine>(
        &self,
        source: Source<'_>,
        machine: M,
    ) -> Result<Restore, Failure> {
        match source.kind {
            SourceKind::File(file) => {
                check_new_database(&machine)?;
                let skipper = Hosted::new(|| Skipper::<M>(PhantomData));
                let (restore, reader) = self.read_file(file, source.token, skipper)?;
                Ok(Restore { unloaded: Some(reader), ..restore })
            }
            #[cfg(feature = "backup")]
            SourceKind::Backup(backup, until) => {
                check_new_database(&machine)?;
                self.read_backup(backup, until, source, Hosted::on_disk(machine))
            }
            SourceKind::Survivor => self.read_survivor(Hosted::on_disk(machine), source.progress),
        }
    }

    /// See [`FrontendBuilder::import`](crate::frontend::FrontendBuilder::import).
    pub(crate) fn restore_loaded<M: StateMachine + Default, E: From<Failure>>(
        &self,
        token: &str,
        load: impl FnOnce() -> Result<(M, Users, u128), E>,
    ) -> Result<Restore, E> {
        let finish = self.begin_restore(token)?;
        let (state, users, mark) = load()?;
        let machine =
            self.offline_machine(Hosted::new(M::default).with_state(state), Membership::default());
        let origin = Origin { cluster: 0, at: LogId::new(1, 1), mark, revisions: self.revisions };
        Ok(finish(machine.with_users(users), origin)?)
    }

    fn read_file(
        &self,
        file: &Path,
        token: &str,
        state: impl DynStateMachine + 'static,
    ) -> Result<(Restore, SnapshotReader), Failure> {
        let finish = self.begin_restore(token)?;
        let reader = open_saved(file)?;
        let mut machine = self.offline_machine(state, Membership::default());
        restore_from_reader(&reader, &mut machine)?;
        let origin = Origin::of(&reader, machine.revisions_of_new_cluster(self.revisions));
        Ok((finish(machine, origin)?, reader))
    }

    /// Checks all that needs no state, because reading one takes long. Returns the function that adds the state.
    pub(super) fn begin_restore(
        &self,
        token: &str,
    ) -> Result<impl FnOnce(Machine, Origin) -> Result<Restore, Failure>, Failure> {
        let usage = |what: &str| Failure::usage(what);
        let not_listed = move || usage("the initial members must include the address to listen at");
        let own = self.own_address()?;
        let all = if self.cluster.is_empty() { vec![own.clone()] } else { self.cluster.clone() };
        let all = AddressList::new(all).map_err(|error| usage(&error.to_string()))?.into_vec();
        let own = all.iter().find(|one| one.is_same_address(own)).ok_or_else(not_listed)?;

        // The token tells this restore from others of the same state. Only several members have to agree on it.
        let token = match (all.len(), token) {
            (1, _) => random_token(),
            (_, "") => {
                return Err(usage("several members need a token: a new word, the same for all"));
            }
            _ => token.to_owned(),
        };

        let is_needed =
            |file: &PathBuf| all.len() == 1 && self.security.secret.is_empty() && !file.exists();
        let secret_file = self.security.secret_file.clone().filter(is_needed);
        let dir = self.canonical_dir();
        check_unused(&dir)?;

        let own = own.to_string();
        let all: Vec<_> = all.iter().map(Address::to_string).collect();
        Ok(move |machine, origin: Origin| {
            let initial_members =
                InitialMembers::of(&own, &all, &token, &origin).ok_or_else(not_listed)?;
            let new = NewCluster::from_members(&initial_members, origin.at, dir);
            Ok(Restore { secret_file, ..Restore::new(new, initial_members, machine) })
        })
    }
}

impl Restore {
    pub(super) const fn new(
        new: NewCluster,
        initial_members: InitialMembers,
        machine: Machine,
    ) -> Self {
        Self {
            new,
            #[cfg(feature = "backup")]
            report: None,
            survivor: None,
            initial_members,
            machine,
            unloaded: None,
            secret_file: None,
            old_dir: None,
        }
    }

    /// Asks the state that was read: see [`query`](crate::state_machine::Queries::query). The answer is empty for a
    /// state on disk that comes from a file.
    #[must_use]
    pub fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    /// Changes the state before the cluster begins with it, for example to undo a mistake. All members must make the
    /// same change, so let their token name it. Returns `None` if the state is not an `M`, or is a state on disk
    /// that comes from a file.
    pub fn edit<M: StateMachine, T>(&mut self, edit: impl FnOnce(&mut M) -> T) -> Option<T> {
        self.machine.edit(edit)
    }

    /// Allows [`Self::create`] to replace the data directory of a [survivor](Source::survivor).
    ///
    /// `old_id` is the id of the lost cluster in 32 hexadecimal digits. Let the operator supply it: then a setting
    /// that is left behind cannot split the recovered cluster at a later start. Show the [warnings](Survivor::warnings)
    /// only to an operator who has named no id yet, because after a recovery they contain that of the healthy cluster.
    ///
    /// # Errors
    /// [`FailureClass::Refused`] for another id, or another source. Nothing was changed.
    pub fn confirm(mut self, old_id: &str) -> Result<Self, Failure> {
        match &mut self.old_dir {
            Some(old) if old_id == format!("{:032x}", old.cluster) => old.is_confirmed = true,
            _ => {
                let what = format!(
                    "{}: does not belong to the cluster {old_id:?}; nothing was changed. If it is recovered \
                     already, start it as usual",
                    self.new.dir.display()
                );
                return Err(Failure::new(FailureClass::Refused, what));
            }
        }
        Ok(self)
    }

    /// Creates the data directory, or replaces that of a survivor. For a cluster of one member from a file or a backup,
    /// also creates a missing [`Builder::secret_file`].
    ///
    /// # Errors
    /// [`FailureClass::Refused`] for a survivor that is not [confirmed](Self::confirm). The directory cannot be written,
    /// or now has a member's files. The new files are then either absent or complete, and a survivor's are kept.
    pub fn create(self) -> Result<NewCluster, Failure> {
        let Self { new, initial_members, machine, unloaded, secret_file, old_dir, .. } = self;
        if let Some(old) = old_dir {
            let old_files = old.replace(&new, &initial_members, &machine)?;
            return Ok(NewCluster { old_files: Some(old_files), ..new });
        }

        // It is opened now, because the owner of the directory may have no access to it.
        let mut contents = unloaded.as_ref().map(SnapshotReader::contents).transpose()?;
        let state = contents.as_mut().map_or(FirstState::Snapshot, |from| FirstState::Copy(from));
        let new_dir = NewDataDir::create(&new, &initial_members, &machine, new.at.term, state)?;
        if let Some(file) = secret_file {
            let failed = |error| file_failure("create", &file, error);
            let _as_owner = AsOwner::of(&new.dir, None).map_err(failed)?;
            Secret::create_file(&file).map_err(failed)?;
        }
        new_dir.put_in_place()?;
        Ok(new)
    }
}

/// Opens a saved snapshot. It is public only for `raft backup inspect`.
#[doc(hidden)]
pub fn open_saved(file: &Path) -> Result<SnapshotReader, Failure> {
    let name = file_name(file)?;
    let disk = file.metadata().and_then(|_| RealDisk::open_read_only(parent_of(file)));
    let disk = disk.map_err(|error| {
        Failure::new(
            FailureClass::NotFound,
            format!("{}: no snapshot there: {error}", file.display()),
        )
        .with_source(error)
    })?;
    Ok(Snapshots::open_saved(Arc::new(disk), name)?)
}

/// Returns an error if a database has data.
fn check_new_database(machine: &impl DiskStateMachine) -> Result<(), Failure> {
    let unreadable = |error: io::Error| {
        Failure::new(FailureClass::StateMachine, format!("cannot read the database: {error}"))
            .with_source(error)
    };
    if machine.committed().map_err(unreadable)?.is_some() {
        let what =
            "the database has data, and a restored member needs a new one; nothing was changed";
        return Err(Failure::new(FailureClass::OtherDatabase, what));
    }
    Ok(())
}

/// Returns an error if the directory has the files of a member.
fn check_unused(dir: &Path) -> Result<(), Failure> {
    raftwright_log::layout::refuse_older_format(dir)?;
    let files = member_dir(dir);
    match fs::read_dir(&files).map(|mut names| names.next()) {
        Ok(Some(_)) => {
            let what = format!("{}: not empty; nothing was changed", files.display());
            Err(Failure::new(FailureClass::Identity, what))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::of_directory("create", dir, error))
        }
        _ => Ok(()),
    }
}

/// Takes the place of `M` to check a snapshot without loading its state.
struct Skipper<M>(PhantomData<fn() -> M>);

impl<M: StateMachine> StateMachine for Skipper<M> {
    const NAME: &'static str = M::NAME;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<'_, ()>) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        io::copy(from, &mut io::sink()).map(drop)
    }
}
