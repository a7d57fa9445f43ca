//! `raft backup salvage`: creates the data directory of a new cluster from whatever is readable in
//! a corrupt one, and lists what could not be saved. `raft backup restore --salvage` does the same
//! for a continuous backup.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use clap::Args;
use raftwright::backup::{NewCluster, Restore, Source};
use raftwright::internal::Progress;
use raftwright::internal::budget::available_memory;
use raftwright::{Builder, Failure, FailureClass};
use raftwright_log::{StateFileWriter, Writing};
use raftwright_protocol::Address;
use raftwright_server::recovery::{ItemCounts, describe_revisions};
use raftwright_store::{Keys, Loss, Salvage, SalvageSummary, StorageOptions};
use serde_json::{Value, json};

use super::with_new_cluster;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::{Selection, describe_lost_entries, report_object};
use crate::offline::open::{member_address, open_snapshots};
use crate::offline::revisions::BumpArgs;
use crate::offline::storage::scratch_files;
use crate::output::progress_line::ProgressLine;
use crate::output::text::{escape_for_terminal, format_count};
use crate::output::{Format, Printer, insert_text_and_base64, json_line};
use crate::values::address;

/// If reading has taken this long, the user is told when the writing begins.
const LONG: Duration = Duration::from_secs(2);

/// Returns the shell command that salvages the data directory `dir`, for use in hints.
pub(crate) fn salvage_command_line(dir: &Path) -> String {
    let dir = dir.display().to_string().replace('\'', r"'\''");
    format!("raft backup salvage '{dir}' --data-dir NEW_DIR")
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct SalvageArgs {
    /// Corrupt data directory; its server must be stopped, and it is not modified
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Data directory to create; it must not contain a member/ subdirectory
    #[arg(long, value_name = "NEW_DIR")]
    data_dir: PathBuf,
    /// Address of the server that will use the new directory [default: the old member's address]
    #[arg(long, value_name = "ADDRESS", value_parser = address)]
    listen: Option<Address>,
    #[command(flatten)]
    bump: BumpArgs,
}

/// The list of losses. It is printed only once the new directory exists, and it may be longer than
/// fits into memory, so it is collected in a scratch file.
struct LossList {
    format: Format,
    file: StateFileWriter,
    /// The number of losses of each kind, and the explanation of that kind.
    counts: BTreeMap<&'static str, (u64, &'static str)>,
}

/// What reading the source has revealed, apart from the losses that the store finds.
struct Findings {
    /// Descriptions of the log entries that are missing.
    missing: Vec<String>,
    warnings: Vec<String>,
    /// The field of the JSON result that describes the source.
    source: (&'static str, Value),
}

/// Shows the progress of a salvage.
struct Meter {
    begun: Instant,
    /// The current step and its progress line.
    line: Mutex<(&'static str, ProgressLine)>,
}

impl SalvageArgs {
    pub(super) fn run(self, output: &Printer) -> Result<(), Problem> {
        self.salvage(output)
            .map_err(|problem| super::restore::explain_mark(problem, &self.data_dir))
    }

    fn salvage(&self, output: &Printer) -> Result<(), Problem> {
        let meter = Meter::new();
        let read = self.read(&meter);
        meter.clear();
        let mut restore = read?;
        let salvaged = restore.salvaged.take().expect("the source is a salvage");

        let missing = salvaged.missing_entries.map(|why| {
            format!("writes after index {} may be missing: {why}", restore.new.at.index)
        });
        let findings = Findings {
            missing: Vec::from_iter(missing),
            warnings: salvaged.warnings,
            source: ("old_cluster", format!("{:032x}", salvaged.old_id).into()),
        };
        finish(restore, findings, &self.data_dir, &meter, output)
    }

    /// Reads the old directory, and shows the progress.
    fn read(&self, meter: &Arc<Meter>) -> Result<Restore, Problem> {
        // A corrupt identity does not prevent the salvage.
        if let Err(problem) = open_snapshots(&self.dir)
            && problem.exit != Exit::Corrupt
        {
            return Err(problem);
        }
        let Some(own) = self.listen.clone().or_else(|| member_address(&self.dir)) else {
            return Err(Problem::usage("the old member's address is unreadable or invalid")
                .hint("pass the address of the new server: --listen ADDRESS"));
        };
        let builder =
            raftwright::node(&self.data_dir).listen(own).optional_bump(self.bump.bump_revision);

        let progress = |step| match step {
            Progress::Reading(bytes) => meter.show("reading the log", bytes.done, bytes.total),
            Progress::Applying(all) => meter.show("replaying the log", all.done, all.total),
        };
        let source = Source::salvage(&self.dir).progress(&progress);
        let read = builder.restore_with(source, meter.state_factory());
        read.map_err(read_problem)
    }
}

/// Salvages a continuous backup into the data directory of `builder`, which is `data_dir`.
pub(super) fn salvage_backup(
    selection: &Selection,
    builder: &Builder,
    data_dir: &Path,
    output: &Printer,
) -> Result<(), Problem> {
    let meter = Meter::new();
    let read = selection.salvage(builder, meter.state_factory(), output);
    meter.clear();
    let (restore, report) = read?;
    let mut warnings = report.faults.clone();
    if !report.lost_entries.is_empty() {
        warnings.push(
            "the entries after a loss were applied without the lost ones. Later transactions may \
             have had other outcomes, and changes to leases and users may be missing too"
                .into(),
        );
    }
    let findings = Findings {
        missing: report.lost_entries.iter().map(describe_lost_entries).collect(),
        warnings,
        source: ("backup", report_object(selection.backup.id(), &report)),
    };
    finish(restore, findings, data_dir, &meter, output)
}

/// Removes the lost keys from a [`Salvage`], creates the new directory, and prints the losses.
fn finish(
    mut restore: Restore,
    findings: Findings,
    data_dir: &Path,
    meter: &Meter,
    output: &Printer,
) -> Result<(), Problem> {
    let file = scratch_files(data_dir)?.create(Writing::Cached).map_err(write_problem)?;
    let mut list = LossList { format: output.format, file, counts: BTreeMap::new() };
    let finish = |salvage: &mut Salvage| salvage.finish(&mut |loss| list.add(&loss));
    let finished = restore.edit(finish).expect("the state is a salvage");
    meter.clear();
    let summary = finished.map_err(write_problem)?;
    for why in findings.missing {
        list.add(&Loss::AnyKey(why)).map_err(write_problem)?;
    }

    let counts = ItemCounts::of(|query| restore.query(query));
    if meter.begun.elapsed() > LONG {
        output.write_note(&format!("writing {counts} to {}", data_dir.display()));
    }
    let losses = list.counts.clone();
    // A salvage of the backup itself has everything that the backup has.
    if !losses.is_empty() && findings.source.0 != "backup" {
        restore.note_data_loss();
    }
    super::note_upgrade(&restore, output);
    let new = restore.create()?;
    let object = json!({
        (findings.source.0): findings.source.1,
        "keys": counts.keys,
        "messages": counts.messages,
        "skipped_entries": summary.skipped_entries,
        "renumbered_after": summary.renumbered_after,
        "is_complete": losses.is_empty(),
    });
    let text = format!("salvaged {} into {}: {counts}, {new}", new.at, new.dir.display());
    list.print(&text, with_new_cluster(&new, object), output)?;

    for (kind, (count, meaning)) in &losses {
        output.write_note(&format!("{kind} ({count}): {meaning}"));
    }
    for warning in &findings.warnings {
        output.write_note(&format!("warning: {warning}"));
    }
    write_next_steps(&new, counts, summary, output);
    if losses.is_empty() {
        return Ok(());
    }
    let what = "the new directory is usable, but not all data could be saved";
    Err(Problem::failed_check(Exit::DataLost, what).hint(
        "start the server, then check or rewrite the listed keys. Keep the old data \
             until you are done",
    ))
}

fn read_problem(failure: Failure) -> Problem {
    let hint = match failure.class {
        FailureClass::Locked => "stop its server first",
        FailureClass::Identity => "salvage into an empty directory: --data-dir NEW_DIR",
        FailureClass::Corrupt => {
            "nothing was changed. A salvage needs the snapshot's main file, which contains the \
             users, the leases and the list of files; use another member, or restore a backup"
        }
        FailureClass::StateMachine => "nothing was changed; check the free space for NEW_DIR",
        _ => return failure.into(),
    };
    Problem::from(failure).hint(hint)
}

fn write_problem(error: io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot build the new directory: {error}"))
        .hint("nothing was changed; check the disk, its free space and the permissions")
}

fn write_next_steps(
    new: &NewCluster,
    counts: ItemCounts,
    summary: SalvageSummary,
    output: &Printer,
) {
    if summary.skipped_entries > 0 {
        let skipped = format_count(summary.skipped_entries, "transaction");
        output.write_note(&format!("skipped {skipped} whose outcome depends on lost data"));
    }
    if let Some(revision) = summary.renumbered_after {
        output.write_note(&format!(
            "keys that changed after revision {revision} may have other revisions than before"
        ));
    }
    output.write_note(&describe_revisions(new, counts));
    let (own, dir) = (&new.address, new.dir.display());
    output.write_note(&format!(
        "next: raft server --listen '{own}' --data-dir '{dir}'; or start the server with its usual \
         flags and the new directory"
    ));
}

impl Meter {
    fn new() -> Arc<Self> {
        Arc::new(Self { begun: Instant::now(), line: Mutex::new(("", ProgressLine::new(""))) })
    }

    /// Returns a function that creates an empty state, which shows its progress here.
    fn state_factory(self: &Arc<Self>) -> impl Fn() -> Salvage + Send + Sync + use<> {
        let meter = Arc::clone(self);
        let show = Arc::new(move |step, done, total| meter.show(step, done, total));
        let options = StorageOptions::for_memory(available_memory());
        move || Salvage::new(options, show.clone())
    }

    fn clear(&self) {
        self.line.lock().unwrap_or_else(PoisonError::into_inner).1.clear();
    }

    fn show(&self, step: &'static str, done: u64, total: u64) {
        let (shown, line) = &mut *self.line.lock().unwrap_or_else(PoisonError::into_inner);
        if *shown != step {
            (*shown, *line) = (step, ProgressLine::new("salvaging,"));
        }
        line.show_count(done, total, step);
    }
}

impl LossList {
    fn add(&mut self, loss: &Loss) -> io::Result<()> {
        let (kind, meaning) = kind_of(loss);
        let (text, mut object) = subject_of(loss);
        object["kind"] = kind.into();
        let line = match self.format {
            Format::Table => format!("{kind:<16} {text}\n"),
            Format::Plain => format!("{kind}\t{text}\n"),
            Format::Jsonl => json_line(object),
            Format::Json if self.counts.is_empty() => object.to_string(),
            Format::Json => format!(",{object}"),
        };
        self.counts.entry(kind).or_insert((0, meaning)).0 += 1;
        self.file.append(line.as_bytes())
    }

    /// Prints the losses and then the result. With `-o json`, they form a single object.
    fn print(self, text: &str, result: Value, output: &Printer) -> Result<(), Problem> {
        let (before, after) = match self.format {
            Format::Table | Format::Plain => ("", format!("{text}\n")),
            Format::Jsonl => ("", json_line(result)),
            Format::Json => (r#"{"losses":["#, json_line(result).replacen('{', "],", 1)),
        };
        output.write_stream(|to: &mut dyn Write| {
            to.write_all(before.as_bytes())?;
            io::copy(&mut BufReader::new(self.file.finish()?.reader()), to)?;
            to.write_all(after.as_bytes())
        })
    }
}

/// Returns the name of a loss's kind, and its explanation.
const fn kind_of(loss: &Loss) -> (&'static str, &'static str) {
    match loss {
        Loss::Lost(_) => ("lost", "the value is unreadable, so the key was left out"),
        Loss::MayBeDeleted(_) => {
            ("may-be-deleted", "the key was kept, but its deletion may have been lost")
        }
        Loss::MayBeOutdated(_) => (
            "may-be-outdated",
            "the key was kept, but it may have gone back to an older value, or its deletion may \
             have been lost",
        ),
        Loss::MayBeMissing(_) => {
            ("may-be-missing", "a transaction that had to be skipped may have written the key")
        }
        Loss::Unnamed(_) => (
            "unnamed",
            "keys in this range may be missing, and their names are unknown, because both the \
             index and the values are corrupt",
        ),
        Loss::AnyKey(_) => {
            ("any-key", "any key may be missing, may have an older value, or may have been deleted")
        }
        Loss::Messages(_) => (
            "messages",
            "some of these messages are corrupt, and it is unknown which; unreadable ones are empty",
        ),
    }
}

/// Describes what a loss concerns, as text and as a JSON object.
fn subject_of(loss: &Loss) -> (String, Value) {
    let mut object = json!({});
    let mut add = |name, bytes: &[u8]| {
        insert_text_and_base64(name, bytes, &mut object);
        escape_for_terminal(bytes, usize::MAX)
    };
    let text = match loss {
        Loss::Lost(key)
        | Loss::MayBeDeleted(key)
        | Loss::MayBeOutdated(key)
        | Loss::MayBeMissing(key)
        | Loss::Unnamed(Keys::One(key)) => add("key", key),
        Loss::Unnamed(Keys::Between(from, until)) => {
            format!("from '{}' until '{}'", add("from", from), add("until", until))
        }
        Loss::Unnamed(Keys::From(from)) => format!("from '{}' to the last key", add("from", from)),
        Loss::AnyKey(why) => {
            object["reason"] = why.as_str().into();
            escape_for_terminal(why.as_bytes(), usize::MAX)
        }
        Loss::Messages(positions) => {
            let (first, last) = (positions.start + 1, positions.end);
            object = json!({ "first": first, "last": last });
            format!("{first} to {last}")
        }
    };
    (text, object)
}
