//! Counts and prints what a revert does with each key.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufWriter, Write};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use raftwright_history::Step;
use serde_json::{Deserializer, Value, json};

use super::plan::{file_problem, reread};
use crate::commands::kv::records::{colour_of, format_bytes, format_difference};
use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::stream::Stream;
use crate::output::text::format_count;
use crate::output::{Format, Printer, Table, insert_text_and_base64};

/// Number of keys that are listed before the question. `--dry-run` lists all.
const SHOWN_MAX: u64 = 40;

pub(super) struct Summary<'a> {
    pub(super) output: &'a Printer,
    stream: Stream,
    is_dry_run: bool,
    with_values: bool,
    counts: BTreeMap<&'static str, u64>,
    /// Whether a key was skipped because of its lease.
    pub(super) has_leased: bool,
    /// What the user should know about the plan.
    pub(super) notes: Vec<String>,
    /// If the output is one JSON document, that is printed only when the outcome of each key is known. These
    /// are the objects of the plan, and those that replace some of them, by their keys in base64.
    planned: Option<BufWriter<File>>,
    withdrawn: BTreeMap<String, Value>,
}

fn key_object(verb: &str, key: &[u8], mut object: Value) -> Value {
    object["change"] = verb.into();
    insert_text_and_base64("key", key, &mut object);
    object
}

impl<'a> Summary<'a> {
    pub(super) fn new(
        output: &'a Printer,
        is_dry_run: bool,
        with_values: bool,
    ) -> Result<Self, Problem> {
        let planned = (output.format == Format::Json).then(tempfile::tempfile);
        Ok(Self {
            output,
            stream: Stream::new(*output, "keys", Table::new(&[])),
            is_dry_run,
            with_values,
            counts: BTreeMap::new(),
            has_leased: false,
            notes: Vec::new(),
            planned: planned.transpose().map_err(file_problem)?.map(BufWriter::new),
            withdrawn: BTreeMap::new(),
        })
    }

    fn count(&self, verb: &str) -> u64 {
        self.counts.get(verb).copied().unwrap_or(0)
    }

    /// Returns the number of keys to change.
    pub(super) fn changes(&self) -> u64 {
        self.count("create") + self.count("update") + self.count("delete")
    }

    /// Returns the number of keys to change that are not listed.
    fn hidden(&self) -> u64 {
        let lists_all = self.is_dry_run || self.output.format.is_json();
        if lists_all { 0 } else { self.changes().saturating_sub(SHOWN_MAX) }
    }

    pub(super) fn describe(&self) -> String {
        let [created, updated, deleted, skipped] =
            ["create", "update", "delete", "skip"].map(|it| self.count(it));
        format!("create {created}, update {updated}, delete {deleted}, skip {skipped}")
    }

    pub(super) fn describe_unchanged(&self, goal: &str) -> String {
        match self.count("skip") {
            0 => format!("no selected key has to go back {goal}"),
            skipped => format!("{} skipped", format_count(skipped, "key")),
        }
    }

    /// Counts and prints a step, which replaces the value `current`.
    pub(super) fn add(
        &mut self,
        step: &Step,
        current: &[u8],
        loses_lease: bool,
    ) -> Result<(), Problem> {
        *self.counts.entry(step.verb()).or_default() += 1;
        if self.hidden() > 0 {
            return Ok(());
        }
        let earlier = step.wanted.as_ref().map_or(&[][..], |(value, _)| value);
        let (mut object, mut end) = (json!({}), String::from("\n"));
        if loses_lease {
            object["loses_lease"] = true.into();
            end.insert_str(0, ": without its lease, which no longer exists");
        }
        if self.with_values && self.output.format.is_json() {
            insert_text_and_base64("current_value", current, &mut object);
            insert_text_and_base64("value", earlier, &mut object);
        } else if self.with_values {
            end += &format_difference(current, earlier);
        }
        self.print(step.verb(), &step.key, &end, object)
    }

    /// Counts and prints a key that stays as it is.
    pub(super) fn skip(&mut self, key: &[u8], why: &str) -> Result<(), Problem> {
        *self.counts.entry("skip").or_default() += 1;
        let end = format!(": {}\n", format_bytes(why.as_bytes()));
        self.print("skip", key, &end, json!({ "reason": why }))
    }

    /// Turns a step that was [added](Self::add) into a skipped key.
    pub(super) fn withdraw(&mut self, step: &Step, why: &str) -> Result<(), Problem> {
        *self.counts.entry(step.verb()).or_default() -= 1;
        if self.planned.is_none() {
            self.skip(&step.key, why)?;
            return self.stream.flush();
        }
        *self.counts.entry("skip").or_default() += 1;
        let object = key_object("skip", &step.key, json!({ "reason": why }));
        self.withdrawn.insert(BASE64_STANDARD.encode(&step.key), object);
        Ok(())
    }

    /// Prints a key, followed by `end` as text, or together with the fields of `object` as JSON.
    fn print(&mut self, verb: &str, key: &[u8], end: &str, object: Value) -> Result<(), Problem> {
        if let Some(planned) = &mut self.planned {
            return write!(planned, "{}", key_object(verb, key, object)).map_err(file_problem);
        }
        let (colour, shown) = (colour_of(verb), format_bytes(key));
        match self.output.format {
            Format::Table => {
                self.stream.add_text(&format!("{colour}{verb:6}{colour:#}  {shown}{end}"))
            }
            Format::Plain => self.stream.add_text(&format!("{verb}\t{shown}{end}")),
            Format::Json | Format::Jsonl => self.stream.add_object(key_object(verb, key, object)),
        }
    }

    /// Prints what is left to say about the plan.
    pub(super) fn end_plan(&mut self) -> Result<(), Problem> {
        self.stream.flush()?;
        if let hidden @ 1.. = self.hidden() {
            self.output.write_note(&format!("and {hidden} more; --dry-run lists all"));
        }
        self.write_notes();
        Ok(())
    }

    fn write_notes(&mut self) {
        if std::mem::take(&mut self.has_leased) {
            self.output.write_note(
                "a key with a lease may be a lock or a sign of life, which only its client should change; \
                 to revert such keys too, add --with-leases",
            );
        }
        self.output.write_notes(self.notes.drain(..));
    }

    /// Prints the result. Except in a dry run, fails if a key was skipped.
    pub(super) fn finish(mut self, text: &str, mut result: Value) -> Result<(), Problem> {
        self.stream.flush()?;
        self.write_notes();
        let names = [
            ("created", "create"),
            ("updated", "update"),
            ("deleted", "delete"),
            ("skipped", "skip"),
        ];
        for (name, verb) in names {
            result[name] = self.count(verb).into();
        }
        let skipped = self.count("skip");
        if let Some(planned) = self.planned {
            for object in Deserializer::from_reader(reread(planned)?).into_iter::<Value>() {
                let object = object.map_err(|error| file_problem(error.into()))?;
                let withdrawn =
                    object["key_base64"].as_str().and_then(|it| self.withdrawn.remove(it));
                self.stream.add_object(withdrawn.unwrap_or(object))?;
            }
            self.stream.finish(result)?;
        } else {
            self.output.write_line(text, result)?;
        }

        if skipped == 0 || self.is_dry_run {
            return Ok(());
        }
        let what = format!("{} could not be reverted", format_count(skipped, "key"));
        Err(Problem::failed_check(Exit::NotFound, what)
            .hint("to see what has happened to a key: raft history KEY"))
    }
}
