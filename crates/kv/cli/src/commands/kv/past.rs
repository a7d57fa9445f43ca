//! The arguments with which `raft history` and `raft revert` select keys, changes and a backup.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use jiff::Timestamp;
use raftwright::backup::{Source as RestoreSource, Until};
use raftwright_history::History;
use raftwright_protocol::Address;
use raftwright_store::{Keys, Moment, Selection, StoreRejection};
use raftwright_values::kubernetes::is_in_namespace;

use super::records::key_or_prefix;
use super::source::Source;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::{PointArgs, as_backup_target, describe_point};
use crate::offline::etcd_file::{open_etcd_file, read_etcd_file};
use crate::offline::storage::{offline_store, temporary_files};
use crate::output::Printer;
use crate::output::text::format_count;
use crate::time::{PastTime, parse_time};

/// The arguments that select keys.
#[derive(Debug, PartialEq, Args)]
pub(super) struct KeyArgs {
    /// The key. Without it, --revision and --author select from all keys
    #[arg(required_unless_present_any = ["namespace", "revision", "author"])]
    key: Option<OsString>,
    /// Select all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Of those keys, select only the ones that contain TEXT
    #[arg(long, value_name = "TEXT", requires = "prefix")]
    contains: Option<OsString>,
    /// Select a Kubernetes namespace and its objects. KEY is then the API server's --etcd-prefix
    /// [default: /registry]
    #[arg(long, value_name = "NAME", conflicts_with = "contains")]
    pub(super) namespace: Option<String>,
}

/// The arguments that select changes, and where they are read.
#[derive(Debug, PartialEq, Args)]
#[command(mut_arg("to_time", |arg| arg.help(
    "The time, such as 2027-01-31T14:05:00Z, '2027-01-31 15:05' or '10m ago'"
)))]
pub(super) struct PastArgs {
    /// The revision; `raft history` shows them
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    pub(super) to_revision: Option<u64>,
    /// Select only the changes of this one revision
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(2..))]
    #[arg(conflicts_with_all = ["to_revision", "to_time", "to_index", "since"])]
    pub(super) revision: Option<u64>,
    /// Select only the changes of this user, certificate name or IP address
    #[arg(long, value_name = "NAME")]
    pub(super) author: Option<String>,
    /// Select only the changes after this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub(super) since: Option<PastTime>,
    /// Read from this backup instead of the cluster's history: the servers' --backup target, a saved
    /// snapshot or an etcd snapshot. It needs as much space in TMPDIR as the store and the selected changes
    #[arg(long, value_name = "SOURCE")]
    pub(super) from: Option<PathBuf>,
    #[command(flatten)]
    pub(super) point: PointArgs,
}

/// The changes that the replay of a continuous backup must collect.
pub(super) struct Search {
    pub(super) selection: Selection,
    pub(super) start: Until,
    /// Whether the replay goes to the end of the backup, instead of to the point in the arguments.
    pub(super) is_to_end: bool,
}

impl KeyArgs {
    /// Returns the prefix of all of Kubernetes' keys, with a slash at its end.
    pub(super) fn registry(&self) -> Vec<u8> {
        let prefix = self.key.as_deref().map_or(&b"/registry"[..], OsStrExt::as_bytes);
        [prefix.strip_suffix(b"/").unwrap_or(prefix), b"/"].concat()
    }

    /// Returns what the store can select by itself. [`Self::selects`] may narrow that down.
    pub(super) fn selection(&self) -> Result<Selection, Problem> {
        if let Some(namespace) = &self.namespace {
            let contains = format!("/{namespace}").into();
            return Ok(Selection { keys: Keys::prefix(self.registry()), contains });
        }
        let keys = self.key.clone().map_or(Ok(Keys::ALL), |key| key_or_prefix(key, self.prefix))?;
        let contains = self.contains.as_deref().unwrap_or_default().as_bytes().to_vec().into();
        Ok(Selection { keys, contains })
    }

    /// Returns `true` if a key of the [selection](Self::selection) is really meant.
    pub(super) fn selects(&self, key: &[u8]) -> bool {
        self.namespace.as_ref().is_none_or(|name| is_in_namespace(&self.registry(), name, key))
    }
}

impl PastArgs {
    /// Returns `true` if `--from` is a continuous backup, whose replay finds `--to-time` by itself.
    pub(super) fn is_replayed(&self) -> bool {
        self.from.as_deref().and_then(as_backup_target).is_some()
    }

    /// Loads `--from`, if it is given.
    pub(super) fn load_backup(
        &self,
        search: Option<Search>,
        output: &Printer,
    ) -> Result<Option<Source>, Problem> {
        match &self.from {
            Some(path) => self.load(path, search, output).map(Some),
            None if self.point.to_index.is_some() || self.point.backup_id.is_some() => {
                Err(Problem::usage("--to-index and --backup-id refer to a backup")
                    .hint("add --from TARGET"))
            }
            None => Ok(None),
        }
    }

    fn load(
        &self,
        path: &Path,
        search: Option<Search>,
        output: &Printer,
    ) -> Result<Source, Problem> {
        // The state is only read, so no member is created, and the address is never used.
        let dir = tempfile::tempdir().map_err(|error| {
            Problem::new(Exit::Io, format!("cannot create a temporary directory: {error}"))
                .hint("choose another place for it with TMPDIR")
        })?;
        let builder =
            raftwright::node(dir.path()).listen(":9990".parse::<Address>().expect("an address"));
        if let Some(location) = as_backup_target(path) {
            let target = self.point.access.open(location, output)?;
            let mut chosen = self.point.select(target, self.to_revision, output)?;
            if let Some(Search { selection, start, is_to_end }) = search {
                chosen.search = Some((selection, start));
                chosen.until = if is_to_end { Until::Newest } else { chosen.until };
            }
            let (restore, report) = chosen.read(&builder, "", output)?;
            let time = self.point.to_time.as_ref();
            if report.is_newest && time.is_some_and(|time| time.ms > report.point.date_ms) {
                return Err(too_early_problem(&describe_point(&report.point)));
            }
            output.write_note(&format!("reading the backup at {}", describe_point(&report.point)));
            return Ok(Source::Restored(Box::new(restore)));
        }
        if self.point.to_index.is_some() || self.point.backup_id.is_some() {
            self.point.reject_for_file(path)?;
        }
        Ok(match open_etcd_file(path) {
            Some(file) => {
                let imported =
                    read_etcd_file(file, path, true, u64::MAX, temporary_files()?, output)?;
                Source::Imported(Box::new(imported.store), imported.cluster)
            }
            None => {
                let restore = builder.restore_with(RestoreSource::file(path), offline_store)?;
                Source::Restored(Box::new(restore))
            }
        })
    }

    /// Returns the revision that `--to-revision` or `--to-time` selects, which is the newest by default.
    pub(super) fn point_in(
        &self,
        history: &History<'_, Source>,
        output: &Printer,
    ) -> Result<u64, Problem> {
        let newest = history.bounds().newest;
        let revision = match (self.to_revision, &self.point.to_time) {
            (Some(revision), _) => revision,
            (None, Some(time)) if !self.is_replayed() => {
                let revision = revision_at(history, time, output)?
                    .map_err(|undated| undated_problem(history, time, undated))?;
                // Only a later change shows that a file was saved after that time.
                if self.from.is_some() && revision == newest {
                    return Err(too_early_problem(&format!("revision {revision}")));
                }
                revision
            }
            (None, _) => newest,
        };
        check_revision(history, revision)
    }

    /// Fails if `--author` is given, but the user may not see authors.
    pub(super) fn check_author(&self, history: &History<'_, Source>) -> Result<(), Problem> {
        if self.author.is_none() || history.is_administrator() {
            return Ok(());
        }
        Err(Problem::new(Exit::Denied, "only administrators see who has made a change")
            .hint("omit --author, or log in as an administrator"))
    }
}

/// Returns `revision` if the state as of that revision is known.
pub(super) fn check_revision(history: &History<'_, Source>, revision: u64) -> Result<u64, Problem> {
    if revision > history.bounds().newest {
        return Err(StoreRejection::Future { revision: history.bounds().newest }.into());
    }
    if !history.reaches(revision)? {
        return Err(StoreRejection::Compacted { oldest: history.bounds().reach }.into());
    }
    Ok(revision)
}

/// Returns the revision that was the newest at `time`. If all known dates are later, the inner error is the
/// revision before the first one that has a date.
pub(super) fn revision_at(
    history: &History<'_, Source>,
    time: &PastTime,
    output: &Printer,
) -> Result<Result<u64, u64>, Problem> {
    output.write_note(&format!("'{}' is {time}", time.text));
    match history.moment(time.ms, Timestamp::now().as_millisecond().max(0).cast_unsigned())? {
        Moment::Revision(revision) => Ok(Ok(revision)),
        Moment::TooEarly { undated } => Ok(Err(undated)),
        Moment::Uncertain { revision, by_ms } => Err(Problem::new(
            Exit::Rejected,
            format!(
                "it is uncertain which changes precede that time, because a clock was wrong: near \
                 revision {revision}, the dates run backward by {}",
                format_count(by_ms.div_ceil(1000), "second")
            ),
        )
        .hint("nothing was changed. Choose a revision instead of a time; raft history shows them")),
    }
}

/// A time before the first change is more likely a mistake than a wish to delete everything.
pub(super) fn undated_problem(
    history: &History<'_, Source>,
    time: &PastTime,
    undated: u64,
) -> Problem {
    let what = format!("the history has no revision that is known to be from {time} or earlier");
    Problem::new(Exit::NotFound, what).hint(format!(
        "all changes after --to-revision {} are later than that. For older changes, read a backup of \
         that time: --from TARGET",
        history.bounds().reach.max(undated)
    ))
}

/// The state at the requested time is unknown, and a revert would delete what the backup lacks.
fn too_early_problem(end: &str) -> Problem {
    Problem::new(Exit::NotFound, format!("the backup ends too early, at {end}"))
        .hint("to use that state, omit --to-time")
}
