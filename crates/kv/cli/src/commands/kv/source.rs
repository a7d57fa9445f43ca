//! Where `raft history` and `raft revert` read the past: the running cluster, a continuous backup, or
//! a snapshot. All three answer the store's queries, so the commands do not distinguish them.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use raftwright::backup::{Restore, Source as RestoreSource};
use raftwright::client::Client;
use raftwright_protocol::{Address, Consistency};
use raftwright_store::{
    ATTRIBUTIONS_MAX, Attribution, Keys, Only, Query, Range, Record, Store, StoreAnswer,
    StoreRejection,
};

use super::answer::{rejection_problem, unexpected_answer_problem};
use super::records::key_or_prefix;
use crate::client::ClientConfig;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::offline::backup::{PointArgs, as_backup_target, describe_point};
use crate::offline::etcd_file::{open_etcd_file, read_etcd_file};
use crate::offline::storage::{offline_store, temporary_files};
use crate::output::Printer;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_date;

/// The arguments that select keys.
#[derive(Debug, PartialEq, Args)]
pub(super) struct KeyArgs {
    /// The key
    key: OsString,
    /// Select all keys that begin with KEY; an empty KEY selects all keys
    #[arg(long)]
    prefix: bool,
    /// Of those keys, select only the ones that contain TEXT, such as /NAMESPACE/ under Kubernetes
    #[arg(long, value_name = "TEXT", requires = "prefix")]
    contains: Option<OsString>,
}

/// The arguments that select a point in the past.
#[derive(Debug, PartialEq, Args)]
#[command(mut_arg("to_time", |arg| arg.help(
    "The time, such as 2027-01-31T14:05:00Z, '2027-01-31 15:05' or '10m ago'"
)))]
pub(super) struct PastArgs {
    /// The revision; `raft history` shows them
    #[arg(long, value_name = "REVISION", value_parser = value_parser!(u64).range(1..))]
    pub(super) to_revision: Option<u64>,
    /// Read from this backup instead of the cluster's history: the servers' --backup target, a saved
    /// snapshot or an etcd snapshot. It needs as much space in TMPDIR as the store
    #[arg(long, value_name = "SOURCE")]
    pub(super) from: Option<PathBuf>,
    #[command(flatten)]
    pub(super) point: PointArgs,
}

/// A store that can be queried.
pub(super) enum Source {
    Cluster(Box<ClientConfig>, Client),
    Restored(Box<Restore>),
    /// An etcd snapshot, and the ID of the cluster that has exported it, or 0.
    Imported(Box<Store>, u128),
}

/// The revisions of which a [`Source`] has the history.
#[derive(Clone, Copy)]
pub(super) struct Bounds {
    /// The changes after this revision are available.
    pub(super) oldest: u64,
    pub(super) newest: u64,
}

/// The records of some keys at one revision, in key order.
pub(super) struct Records<'a> {
    source: &'a Source,
    page: std::vec::IntoIter<Record>,
    rest: Option<Range>,
}

impl KeyArgs {
    pub(super) fn range(&self) -> Result<Keys, Problem> {
        key_or_prefix(self.key.clone(), self.prefix)
    }

    /// Returns `true` if a key in the [range](Self::range) passes `--contains`.
    pub(super) fn selects(&self, key: &[u8]) -> bool {
        let text = self.contains.as_deref().unwrap_or_default().as_bytes();
        text.is_empty() || key.windows(text.len()).any(|part| part == text)
    }
}

impl PastArgs {
    /// Loads `--from`, if it is given.
    pub(super) fn load_backup(&self, output: &Printer) -> Result<Option<Source>, Problem> {
        match &self.from {
            Some(path) => self.load(path, output).map(Some),
            None if self.point.to_index.is_some() || self.point.backup_id.is_some() => {
                Err(Problem::usage("--to-index and --backup-id refer to a backup")
                    .hint("add --from TARGET"))
            }
            None => Ok(None),
        }
    }

    fn load(&self, path: &Path, output: &Printer) -> Result<Source, Problem> {
        // The state is only read, so no member is created, and the address is never used.
        let dir = tempfile::tempdir().map_err(|error| {
            Problem::new(Exit::Io, format!("cannot create a temporary directory: {error}"))
                .hint("choose another place for it with TMPDIR")
        })?;
        let builder =
            raftwright::node(dir.path()).listen(":9990".parse::<Address>().expect("an address"));
        if let Some(location) = as_backup_target(path) {
            let target = self.point.access.open(location, output)?;
            let selection = self.point.select(target, self.to_revision, output)?;
            let (restore, report) = selection.read(&builder, "", output)?;
            if report.is_newest
                && self.point.to_time.as_ref().is_some_and(|time| time.ms > report.point.date_ms)
            {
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

    /// Returns the revision of `source` that these arguments select, which is the newest by default.
    pub(super) fn revision_in(&self, source: &Source, keys: &Keys) -> Result<u64, Problem> {
        let bounds = source.bounds(keys)?;
        // A continuous backup has already been replayed up to that time.
        let is_replayed = self.from.as_deref().and_then(as_backup_target).is_some();
        let revision = match (self.to_revision, self.point.to_time.as_ref().map(|time| time.ms)) {
            (Some(revision), _) => revision,
            (None, Some(date_ms)) if !is_replayed => {
                let revision = source.revision_at(date_ms, bounds)?;
                // Only a later change shows that a file was saved after that time.
                if self.from.is_some() && revision == bounds.newest {
                    return Err(too_early_problem(&format!("revision {revision}")));
                }
                revision
            }
            (None, _) => bounds.newest,
        };
        // The store knows best which revisions can be read.
        source.ask(&Query::Range(Range {
            revision,
            only: Only::Count,
            ..Range::of(keys.clone())
        }))?;
        Ok(revision)
    }
}

/// The state at the requested time is unknown, and a revert would delete what the backup lacks.
fn too_early_problem(end: &str) -> Problem {
    Problem::new(Exit::NotFound, format!("the backup ends too early, at {end}"))
        .hint("to use that state, omit --to-time")
}

fn needs_backup_hint(problem: Problem) -> Problem {
    problem.hint("read from a backup or a snapshot of that time: --from TARGET, or --from FILE")
}

impl Source {
    pub(super) fn of_cluster(config: &ClientConfig, output: &Printer) -> Result<Self, Problem> {
        Ok(Self::Cluster(Box::new(config.clone()), config.store_client(output)?))
    }

    /// Returns the ID of the cluster whose data this is, or `None` if the source does not name it.
    pub(super) fn cluster_id(&self) -> Result<Option<u128>, Problem> {
        let id = match self {
            Self::Cluster(config, client) => config.wait(client.status(), READ)?.cluster,
            Self::Restored(restore) => Some(restore.old_cluster),
            Self::Imported(_, id) => Some(*id),
        };
        Ok(id.filter(|id| *id != 0))
    }

    /// Runs a query. A rejection by the store is an answer too.
    pub(super) fn try_ask(&self, query: &Query) -> Result<StoreAnswer, Problem> {
        let response = match self {
            Self::Cluster(config, client) => {
                config.wait(client.read(query.encode(), Consistency::Linearizable), READ)?.response
            }
            Self::Restored(restore) => restore.query(&query.encode()),
            Self::Imported(store, _) => return Ok(store.ask(query)),
        };
        StoreAnswer::decode(&response)
            .map_err(|error| unexpected_answer_problem(&error.to_string()))
    }

    pub(super) fn ask(&self, query: &Query) -> Result<StoreAnswer, Problem> {
        match self.try_ask(query)? {
            StoreAnswer::Rejected(rejection @ StoreRejection::Compacted { .. }) => {
                Err(needs_backup_hint(rejection_problem(rejection)))
            }
            StoreAnswer::Rejected(rejection @ StoreRejection::Future { .. }) => {
                Err(rejection_problem(rejection).hint("raft history shows the revisions"))
            }
            StoreAnswer::Rejected(rejection) => Err(rejection_problem(rejection)),
            answer => Ok(answer),
        }
    }

    /// Returns the extent of the history. The user must be allowed to read `keys`.
    pub(super) fn bounds(&self, keys: &Keys) -> Result<Bounds, Problem> {
        // No history includes the changes after revision 0, and the rejection says where it begins.
        let answers = [
            self.try_ask(&Query::Events { keys: keys.clone(), after: 0, skip: 0 })?,
            self.ask(&Query::Range(Range { only: Only::Count, ..Range::of(keys.clone()) }))?,
        ];
        match answers {
            [
                StoreAnswer::Rejected(StoreRejection::Compacted { oldest }),
                StoreAnswer::Range { revision: newest, .. },
            ] => Ok(Bounds { oldest, newest }),
            _ => Err(unexpected_answer_problem("the revisions are missing")),
        }
    }

    pub(super) fn records(&self, range: Range) -> Records<'_> {
        Records { source: self, page: Vec::new().into_iter(), rest: Some(range) }
    }

    /// Says when each revision was created. Only administrators may ask `with_authors`.
    pub(super) fn attributions(
        &self,
        revisions: &[u64],
        with_authors: bool,
    ) -> Result<Vec<Option<Attribution>>, Problem> {
        let mut all = Vec::new();
        for part in revisions.chunks(ATTRIBUTIONS_MAX) {
            match self.try_ask(&Query::Attributions { revisions: part.to_vec(), with_authors })? {
                StoreAnswer::Attributions(found) if found.len() == part.len() => all.extend(found),
                _ => return Err(unexpected_answer_problem("not a list of authors")),
            }
        }
        Ok(all)
    }

    /// Finds the last revision whose date is at or before a time.
    ///
    /// The dates are out of order if a leader has had a wrong clock. A bisection could then stop far too
    /// early, so this goes back from the newest revision. It passes only changes with a later date.
    fn revision_at(&self, date_ms: u64, Bounds { oldest, newest }: Bounds) -> Result<u64, Problem> {
        let mut meter = ProgressLine::new("searching");
        'search: for last in (oldest..=newest).rev().step_by(ATTRIBUTIONS_MAX) {
            let revisions = Vec::from_iter((oldest..=last).rev().take(ATTRIBUTIONS_MAX));
            for (revision, found) in revisions.iter().zip(self.attributions(&revisions, false)?) {
                match found {
                    Some(found) if found.date_ms <= date_ms => return Ok(*revision),
                    Some(_) => {}
                    // A time before the first change is more likely a mistake than a wish to delete
                    // everything.
                    None => break 'search,
                }
            }
            meter.show_count(newest - last, newest - oldest + 1, "the history");
        }
        let what = format!(
            "the history has no revision that is known to be from {} or earlier",
            format_date(date_ms)
        );
        Err(Problem::new(Exit::NotFound, what).hint(
            "use --to-revision, or read from a backup of that time: --from TARGET. The history has \
             no times from before a compaction, an import, a restore or raft member finish-upgrade",
        ))
    }
}

impl Records<'_> {
    /// Returns the next record, or `None` after the last one.
    pub(super) fn read(&mut self) -> Result<Option<Record>, Problem> {
        while self.page.len() == 0
            && let Some(range) = self.rest.take()
        {
            let StoreAnswer::Range { revision, found } =
                self.source.ask(&Query::Range(range.clone()))?
            else {
                return Err(unexpected_answer_problem("not a range result"));
            };
            self.rest = range.rest(revision, &found);
            self.page = found.records.into_iter();
        }
        Ok(self.page.next())
    }
}

#[cfg(test)]
mod tests {
    use raftwright::{Entry, LogId, StateMachine};
    use raftwright_replica::Maintenance;
    use raftwright_store::{Command, Txn};

    use super::*;

    #[test]
    fn a_leader_whose_clock_was_ahead_does_not_make_a_revert_go_too_far_back() {
        let mut store = Store::default();
        let dates = [10, 11].into_iter().chain([9000; 600]).chain([20, 30]);
        for (index, date_ms) in (1..).zip(dates) {
            let mut entry =
                Entry::new(LogId::new(1, index), Command::Txn(Txn::put("a", "b")).encode());
            (entry.date_ms, entry.version) = (date_ms, 1);
            store.apply(entry).unwrap();
            store.note_sender("alice", None);
        }
        let source = Source::Imported(Box::new(store), 0);
        let at =
            |ms| source.revision_at(ms, Bounds { oldest: 1, newest: 605 }).map_err(|it| it.exit);
        assert_eq!([30, 25, 15, 9].map(at), [Ok(605), Ok(604), Ok(3), Err(Exit::NotFound)]);
    }
}
