//! `raft revert`: puts keys back to an earlier state while the cluster serves.
//!
//! The command is an ordinary client. It compares the keys at the earlier point with those at the
//! current revision, and saves the differences as a *plan* in a temporary file. The plan may thus
//! exceed the memory, and a compaction cannot take the old values away while the user decides.
//!
//! Each key is then written on the condition that it is still what the plan has seen:
//!
//! ```text
//! at revision 7   at revision 9 (now)    transaction
//! a = 1           a = 2, changed at 8    if a was last changed at 8, put a = 1
//! b = 1           (deleted)              if b does not exist, put b = 1
//! (none)          c = 3, changed at 9    if c was last changed at 9, delete c
//! ```
//!
//! A key that already has its earlier value needs no step, so the command can simply be repeated.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};

use bytes::Bytes;
use clap::Args;
use raftwright::client::Client;
use raftwright_store::{
    Command, Compare, CompareOp, Done, Keys, Range, Record, StoreAnswer, StoreRejection, Test, Txn,
    TxnOp,
};
use serde_json::{Value, json};

use super::answer::{rejection_problem, unexpected_answer_problem};
use super::diff::format_difference;
use super::history::colour_of;
use super::records::format_bytes;
use super::source::{KeyArgs, PastArgs, Source};
use crate::client::{ClientArgs, ClientConfig, exit_on_interrupt};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::input::{can_confirm, confirm};
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_count;
use crate::output::{Format, Printer, insert_text_and_base64, json_line};

/// A transaction has at most this many keys and, unless it has only one, this many bytes.
const BATCH_KEYS: usize = 128;
const BATCH_BYTES: usize = 512 * 1024;

/// Number of keys that are listed before the question. `--dry-run` lists all.
const SHOWN_MAX: u64 = 40;

const LEASE_IS_GONE: &str = "its lease no longer exists";
const CHANGED_MEANWHILE: &str = "it was changed in the meantime";
const REPEAT_ADVICE: &str = "some keys may already be reverted. To continue, repeat the command with \
    the same revision or time, not with an age such as '10m ago'";

#[derive(Debug, PartialEq, Args)]
pub(crate) struct RevertArgs {
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    past: PastArgs,
    /// Only create the keys that are missing now; do not change or delete any other key
    #[arg(long)]
    only_missing: bool,
    /// List everything that would change, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Also show the difference between the current and the earlier value of each key
    #[arg(long)]
    diff: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// The change of one key.
struct Step {
    key: Bytes,
    /// The revision of the key's last change, or 0 if it does not exist now.
    seen: u64,
    /// The value and the lease to put back, or `None` to delete the key.
    wanted: Option<(Bytes, u64)>,
}

/// Counts the steps by their verb, and prints the keys.
struct Summary<'a> {
    output: &'a Printer,
    counts: BTreeMap<&'static str, u64>,
    /// How many more keys may be printed, apart from the skipped ones.
    shown_left: u64,
    /// The keys so far, if the output is one JSON document.
    objects: Vec<Value>,
}

/// Writes to the cluster.
struct Writer<'a> {
    config: &'a ClientConfig,
    client: Client,
    /// Whether each lease that was asked about exists.
    leases: BTreeMap<u64, bool>,
    /// The revision after the last transaction.
    revision: u64,
}

impl Step {
    const fn verb(&self) -> &'static str {
        match (&self.wanted, self.seen) {
            (None, _) => "delete",
            (Some(_), 0) => "create",
            (Some(_), _) => "update",
        }
    }

    fn bytes(&self) -> usize {
        2 * self.key.len() + self.wanted.as_ref().map_or(0, |(value, _)| value.len())
    }

    /// Returns an operation that takes the step only if nobody else has changed the key.
    fn guarded(&self) -> TxnOp {
        let key = self.key.clone();
        let compares =
            vec![Compare { key: key.clone(), test: Test::Modified(CompareOp::Equal, self.seen) }];
        let change = match self.wanted.clone() {
            Some((value, lease)) => TxnOp::Update { key, value: Some(value), lease: Some(lease) },
            None => TxnOp::Delete(Keys::One(key)),
        };
        TxnOp::Txn(Box::new(Txn { compares, success: vec![change], failure: Vec::new() }))
    }

    fn write(&self, to: &mut impl Write) -> io::Result<()> {
        let (value, lease) = self.wanted.clone().unwrap_or_default();
        let has_value = u64::from(self.wanted.is_some());
        let numbers = [self.seen, has_value, lease, self.key.len() as u64, value.len() as u64];
        to.write_all(numbers.map(u64::to_le_bytes).as_flattened())?;
        to.write_all(&self.key)?;
        to.write_all(&value)
    }

    fn read(from: &mut impl Read) -> io::Result<Self> {
        let mut numbers = [[0; 8]; 5];
        from.read_exact(numbers.as_flattened_mut())?;
        let [seen, has_value, lease, key_length, value_length] = numbers.map(u64::from_le_bytes);
        let mut bytes = vec![0; (key_length + value_length) as usize];
        from.read_exact(&mut bytes)?;
        let mut value = Bytes::from(bytes);
        let key = value.split_to(key_length as usize);
        Ok(Self { key, seen, wanted: (has_value == 1).then_some((value, lease)) })
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is the argument of `map_err`")]
fn plan_problem(error: io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot keep the earlier values in a temporary file: {error}"))
        .hint("set TMPDIR to a directory with enough free space")
}

impl RevertArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (keys, output) = (self.keys.range()?, &context.output);
        if self.past.from.is_none()
            && self.past.to_revision.is_none()
            && self.past.point.to_time.is_none()
        {
            return Err(Problem::usage("no point in the past is given")
                .hint("add --to-revision REVISION or --to-time TIME; raft history shows both"));
        }
        let config = &self.client.clone().load(context)?;
        let cluster = Source::of_cluster(config, output)?;
        // Fail early if the cluster cannot be read, because a backup can take long to load.
        cluster.bounds(&keys)?;
        let backup = self.past.load_backup(output)?;
        let past = backup.as_ref().unwrap_or(&cluster);
        let revision = self.past.revision_in(past, &keys)?;

        // A restored or imported cluster has another ID than its source, so this is no error.
        let origin_warning = match backup.as_ref().map(Source::cluster_id).transpose()? {
            Some(None) => Some("warning: the source does not say which cluster it is from".into()),
            Some(Some(id)) if cluster.cluster_id()? != Some(id) => Some(format!(
                "warning: the source is from ANOTHER CLUSTER, {id:032x}. That is right only if this \
                 cluster was restored from it"
            )),
            _ => None,
        };

        let client = config.store_client(output)?;
        let mut writer = Writer { config, client, leases: BTreeMap::new(), revision: 0 };
        let shown_left = if self.dry_run || output.format.is_json() { u64::MAX } else { SHOWN_MAX };
        let mut summary =
            Summary { output, counts: BTreeMap::new(), shown_left, objects: Vec::new() };
        let plan = self.make_plan((past, revision), &cluster, &mut writer, &mut summary)?;
        output.write_notes(origin_warning);
        let total = summary.changes();
        if total == 0 || self.dry_run {
            let text = match total {
                0 => format!("nothing to change: {}", summary.describe_unchanged(revision)),
                _ => format!("dry run, to revision {revision}: {}", summary.describe()),
            };
            return summary.finish(
                &text,
                json!({ "to_revision": revision, "dry_run": self.dry_run }),
                !self.dry_run,
            );
        }

        self.ask(&summary, revision)?;
        exit_on_interrupt(INTERRUPTED, output)?;
        writer.carry_out(plan, total, &mut summary).map_err(|problem| {
            let hint = problem.hint.as_ref().map(|it| format!("{it}; ")).unwrap_or_default();
            problem.hint(format!("{hint}{REPEAT_ADVICE}"))
        })?;
        let text = format!(
            "reverted to revision {revision}: {}; now at revision {}",
            summary.describe(),
            writer.revision
        );
        summary.finish(
            &text,
            json!({ "to_revision": revision, "dry_run": false, "revision": writer.revision }),
            true,
        )
    }

    /// Compares the keys of `past` at `revision` with the current ones, and returns the file with the
    /// steps.
    fn make_plan(
        &self,
        (past, revision): (&Source, u64),
        cluster: &Source,
        writer: &mut Writer<'_>,
        summary: &mut Summary<'_>,
    ) -> Result<File, Problem> {
        let all = Range::of(self.keys.range()?);
        let (mut earlier, mut current) =
            (past.records(Range { revision, ..all.clone() }), cluster.records(all));
        let (mut next_earlier, mut next_current) = (earlier.read()?, current.read()?);
        let mut plan = BufWriter::new(tempfile::tempfile().map_err(plan_problem)?);
        while let Some(key) = next_earlier.iter().chain(&next_current).map(Record::key).min() {
            let key = Bytes::copy_from_slice(key);
            let [old, now] =
                [&mut next_earlier, &mut next_current].map(|it| it.take_if(|it| it.key() == key));
            if old.is_some() {
                next_earlier = earlier.read()?;
            }
            if now.is_some() {
                next_current = current.read()?;
            }

            let content =
                |record: &Record| (Bytes::copy_from_slice(record.value()), record.lease());
            let (wanted, present) = (old.as_ref().map(content), now.as_ref().map(content));
            if wanted == present || !self.keys.selects(&key) || self.only_missing && now.is_some() {
                continue;
            }
            let step = Step { key, seen: now.map_or(0, |it| it.mod_revision()), wanted };
            // Without its lease, the key would stay forever, such as a lock that nobody holds.
            if let Some((_, lease)) = step.wanted
                && !writer.has_lease(lease)?
            {
                summary.skip(&step.key, LEASE_IS_GONE)?;
                continue;
            }
            let [from, to] =
                [&present, &step.wanted].map(|it| it.as_ref().map_or(&[][..], |(value, _)| value));
            summary.add(&step, self.diff.then_some([from, to]))?;
            step.write(&mut plan).map_err(plan_problem)?;
        }
        plan.into_inner().map_err(|error| plan_problem(error.into_error()))
    }

    /// Says what is about to happen, and gets the user's consent.
    fn ask(&self, summary: &Summary<'_>, revision: u64) -> Result<(), Problem> {
        let (output, total) = (summary.output, summary.changes());
        if summary.shown_left == 0 && total > SHOWN_MAX {
            output.write_note(&format!("and {} more; --dry-run lists all", total - SHOWN_MAX));
        }
        output.write_note(&format!("to go back to revision {revision}: {}", summary.describe()));
        if total > 1 {
            output.write_note(
                "a revert is not atomic: clients may see some keys reverted before others. If it is \
                 interrupted, it can be repeated",
            );
        }
        if total > BATCH_KEYS as u64 && self.past.from.is_none() {
            output.write_note(
                "it can be repeated only until that revision is compacted, which its own writes can \
                 cause near the quota. To be safe, run raft backup export FILE, and use --from FILE \
                 with --to-revision",
            );
        }
        if self.yes {
            return Ok(());
        }
        if !can_confirm(output) {
            let what = "cannot ask for confirmation in non-interactive mode; nothing was changed";
            return Err(Problem::usage(what).hint("repeat the command with --yes"));
        }
        confirm(&format!("Revert {}?", format_count(total, "key")))
    }
}

const INTERRUPTED: &str =
    "interrupted: some keys may already be reverted; repeat the command to continue";

impl Writer<'_> {
    fn write(&self, command: &Command, action: &str) -> Result<StoreAnswer, Problem> {
        let written = self.config.wait(self.client.write(command.encode()), action)?;
        StoreAnswer::decode(&written.response).map_err(|error| {
            Problem::new(Exit::Unknown, unexpected_answer_problem(&error.to_string()).what)
        })
    }

    /// Returns `true` if a key can be put with this lease, where 0 means none.
    fn has_lease(&mut self, lease: u64) -> Result<bool, Problem> {
        if lease == 0 {
            return Ok(true);
        }
        if let Some(exists) = self.leases.get(&lease) {
            return Ok(*exists);
        }
        let exists = match self.write(&Command::TimeToLive(vec![lease]), "asked")? {
            StoreAnswer::Renewed { ttls_ms, .. } => ttls_ms != [0],
            StoreAnswer::Rejected(rejection) => return Err(rejection_problem(rejection)),
            _ => return Err(unexpected_answer_problem("not the time of a lease")),
        };
        self.leases.insert(lease, exists);
        Ok(exists)
    }

    /// Takes the `total` steps in `plan`.
    fn carry_out(
        &mut self,
        mut plan: File,
        total: u64,
        summary: &mut Summary<'_>,
    ) -> Result<(), Problem> {
        plan.rewind().map_err(plan_problem)?;
        let mut plan = BufReader::new(plan);
        let mut meter = ProgressLine::new("reverting");
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for done in 0..total {
            let step = Step::read(&mut plan).map_err(plan_problem)?;
            if batch.len() == BATCH_KEYS || !batch.is_empty() && bytes + step.bytes() > BATCH_BYTES
            {
                self.take_steps(&std::mem::take(&mut batch), summary)?;
                bytes = 0;
                meter.show_count(done, total, &format_count(total, "key"));
            }
            bytes += step.bytes();
            batch.push(step);
        }
        self.take_steps(&batch, summary)
    }

    /// Takes some steps in one transaction. Each has its own condition, so it can fail alone.
    fn take_steps(&mut self, steps: &[Step], summary: &mut Summary<'_>) -> Result<(), Problem> {
        let txn = Txn { success: steps.iter().map(Step::guarded).collect(), ..Txn::default() };
        match (self.write(&Command::Txn(txn), "reverted")?, steps) {
            (StoreAnswer::Txn { revision, done, .. }, _) if done.len() == steps.len() => {
                self.revision = revision;
                for (step, done) in steps.iter().zip(done) {
                    if !matches!(done, Done::Txn { succeeded: true, .. }) {
                        summary.withdraw(step, CHANGED_MEANWHILE)?;
                    }
                }
                Ok(())
            }
            (StoreAnswer::Rejected(StoreRejection::LeaseNotFound), [step]) => {
                summary.withdraw(step, LEASE_IS_GONE)
            }
            // A lease has expired since the plan was made, which rejects the whole transaction.
            (StoreAnswer::Rejected(StoreRejection::LeaseNotFound), _) => {
                steps.chunks(1).try_for_each(|step| self.take_steps(step, summary))
            }
            (StoreAnswer::Rejected(rejection), _) => Err(rejection_problem(rejection)),
            _ => Err(Problem::new(
                Exit::Unknown,
                unexpected_answer_problem("not a transaction result").what,
            )),
        }
    }
}

impl Summary<'_> {
    fn count(&self, verb: &str) -> u64 {
        self.counts.get(verb).copied().unwrap_or(0)
    }

    /// Returns the number of keys to change.
    fn changes(&self) -> u64 {
        self.count("create") + self.count("update") + self.count("delete")
    }

    fn describe(&self) -> String {
        let [created, updated, deleted, skipped] =
            ["create", "update", "delete", "skip"].map(|it| self.count(it));
        format!("create {created}, update {updated}, delete {deleted}, skip {skipped}")
    }

    fn describe_unchanged(&self, revision: u64) -> String {
        match self.count("skip") {
            0 => format!("no selected key differs from revision {revision}"),
            skipped => format!("{} skipped", format_count(skipped, "key")),
        }
    }

    /// Counts a step, and prints it with the current and the earlier value if they are given.
    fn add(&mut self, step: &Step, values: Option<[&[u8]; 2]>) -> Result<(), Problem> {
        *self.counts.entry(step.verb()).or_default() += 1;
        let Some(left) = self.shown_left.checked_sub(1) else { return Ok(()) };
        self.shown_left = left;
        let mut object = json!({});
        let mut lines = String::new();
        match values {
            Some([from, to]) if self.output.format.is_json() => {
                insert_text_and_base64("current_value", from, &mut object);
                insert_text_and_base64("value", to, &mut object);
            }
            Some([from, to]) => lines = format_difference(from, to),
            None => {}
        }
        self.print(step.verb(), &step.key, &format!("\n{lines}"), object)
    }

    /// Counts and prints a key that stays as it is.
    fn skip(&mut self, key: &[u8], why: &str) -> Result<(), Problem> {
        *self.counts.entry("skip").or_default() += 1;
        self.print("skip", key, &format!(": {why}\n"), json!({ "reason": why }))
    }

    /// Turns a step that was [added](Self::add) into a skipped key.
    fn withdraw(&mut self, step: &Step, why: &str) -> Result<(), Problem> {
        *self.counts.entry(step.verb()).or_default() -= 1;
        self.skip(&step.key, why)
    }

    /// Prints a key, followed by `end` as text, or together with the fields of `object` as JSON.
    fn print(
        &mut self,
        verb: &str,
        key: &[u8],
        end: &str,
        mut object: Value,
    ) -> Result<(), Problem> {
        object["change"] = verb.into();
        insert_text_and_base64("key", key, &mut object);
        let (colour, key) = (colour_of(verb), format_bytes(key));
        match self.output.format {
            Format::Table => {
                self.output.write_text(&format!("{colour}{verb:6}{colour:#}  {key}{end}"))
            }
            Format::Plain => self.output.write_text(&format!("{verb}\t{key}{end}")),
            Format::Jsonl => self.output.write_text(&json_line(object)),
            Format::Json => {
                self.objects.push(object);
                Ok(())
            }
        }
    }

    /// Prints the result. If `is_final`, fails if a key was skipped.
    fn finish(mut self, text: &str, mut object: Value, is_final: bool) -> Result<(), Problem> {
        for (name, verb) in [
            ("created", "create"),
            ("updated", "update"),
            ("deleted", "delete"),
            ("skipped", "skip"),
        ] {
            object[name] = self.count(verb).into();
        }
        if self.output.format == Format::Json {
            // A key that was skipped after all has two objects, of which the later one counts.
            let by_key = |it: Value| (it["key_base64"].to_string(), it);
            let mut keys = Vec::from_iter(
                BTreeMap::from_iter(self.objects.drain(..).map(by_key)).into_values(),
            );
            keys.sort_by_cached_key(|it| it["key"].to_string());
            object["keys"] = keys.into();
        }
        self.output.write_line(text, object)?;
        match self.count("skip") {
            skipped if skipped > 0 && is_final => {
                let what = format!(
                    "{} could not be reverted; all others are",
                    format_count(skipped, "key")
                );
                Err(Problem::failed_check(Exit::NotFound, what)
                    .hint("to see what has happened to a key: raft history KEY"))
            }
            _ => Ok(()),
        }
    }
}
