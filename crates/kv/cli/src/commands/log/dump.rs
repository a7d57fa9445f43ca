//! `raft log dump`: prints the segments, blocks and entries of the write-ahead log.
//!
//! A segment is one log file. It consists of blocks, the unit in which the log is written, and a
//! block contains zero or more entries. An entry is *void* if a later block has truncated it.
//!
//! The output is streamed block by block instead of being built in memory. For that reason, the
//! JSON document is assembled by hand.

use std::io::{self, Write};

use bytes::Bytes;
use clap::Args;
use raftwright_log::{
    InspectedBlock, InspectedEntry, InspectedSegment, Inspection, Kind, OpenError,
};
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::keyring::hide_pass;
use raftwright_protocol::payload::{CommandKey, EntryTime, Payload};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::{LogId, UserId};
use raftwright_replica::StateMachine;
use raftwright_store::{Command, Store};
use serde_json::{Value, json};

use super::stat;
use crate::errors::Problem;
use crate::output::{self, Format, Printer, text, with_format_version};

/// An entry's text is truncated to this many characters, except in the JSON formats.
const TEXT_CHARACTERS_MAX: usize = 200;

/// Selects the log entries that `raft log dump` prints.
#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct EntrySelection {
    /// Index of the first entry to show
    #[arg(long, value_name = "INDEX", default_value_t = 1)]
    pub(super) from: u64,
    /// Index of the last entry to show
    #[arg(long, value_name = "INDEX", default_value_t = u64::MAX, hide_default_value = true)]
    pub(super) to: u64,
    /// Show only segments and blocks, no entries
    #[arg(long)]
    blocks: bool,
}

pub(super) fn dump_log(
    inspection: &Inspection,
    choice: EntrySelection,
    output: &Printer,
) -> Result<(), Problem> {
    let mut problem = None;
    output.write_stream(|to| {
        let is_store = inspection.state_machine.as_deref() == Some(Store::NAME);
        let format = output.format;
        LogDumper { choice, format, is_store, to, problem: &mut problem }.write_segments(inspection)
    })?;
    problem.map_or(Ok(()), |error| Err(Problem::of_log(&error)))
}

impl EntrySelection {
    /// Returns `true` if the whole log is selected. Segments and blocks that contain no entries are
    /// printed only in that case.
    const fn is_all(&self) -> bool {
        self.from <= 1 && self.to == u64::MAX
    }

    fn overlaps_block(&self, block: &InspectedBlock) -> bool {
        let first = block.first.0;
        let count = u64::from(block.count);
        self.is_all() || (count > 0 && first <= self.to && first + count > self.from)
    }
}

/// Writes the output of `raft log dump` in the chosen format.
struct LogDumper<'a> {
    choice: EntrySelection,
    format: Format,
    /// Whether the log belongs to the built-in store. If not, commands are printed as raw bytes.
    is_store: bool,
    to: &'a mut dyn Write,
    /// The read error that stopped the dump early, if any.
    problem: &'a mut Option<OpenError>,
}

impl LogDumper<'_> {
    fn write_segments(&mut self, inspection: &Inspection) -> io::Result<()> {
        if self.format == Format::Json {
            write!(self.to, "{{\"v\":1,\"segments\":[")?;
        }
        let choice = self.choice;
        let wanted = |segment: &&InspectedSegment| {
            choice.is_all() || segment.blocks.iter().any(|block| choice.overlaps_block(block))
        };
        for (number, segment) in inspection.segments.iter().filter(wanted).enumerate() {
            self.write_segment(inspection, segment, number == 0)?;
            if self.problem.is_some() {
                break;
            }
        }
        if self.format == Format::Json {
            writeln!(self.to, "]}}")?;
        }
        Ok(())
    }

    fn write_segment(
        &mut self,
        inspection: &Inspection,
        segment: &InspectedSegment,
        is_first: bool,
    ) -> io::Result<()> {
        match self.format {
            Format::Table => writeln!(self.to, "{}", segment_line(segment))?,
            Format::Plain => {}
            Format::Jsonl => writeln!(self.to, "{}", with_format_version(segment_object(segment)))?,
            Format::Json => begin_json_list(self.to, is_first, segment_object(segment), "blocks")?,
        }
        let mut contents = inspection.contents(segment);
        let choice = self.choice;
        let wanted = segment.blocks.iter().filter(|block| choice.overlaps_block(block));
        for (number, block) in wanted.enumerate() {
            let mut entries = Vec::new();
            if !choice.blocks
                && let Some(contents) = &mut contents
            {
                match contents.entries(block) {
                    Ok(found) => entries = found,
                    Err(error) => *self.problem = Some(error),
                }
            }
            entries.retain(|entry| (choice.from..=choice.to).contains(&entry.entry.index.0));
            self.write_block(segment, block, &entries, number == 0)?;
            if self.problem.is_some() {
                break;
            }
        }
        if self.format == Format::Json {
            write!(self.to, "]}}")?;
        }
        Ok(())
    }

    fn write_block(
        &mut self,
        segment: &InspectedSegment,
        block: &InspectedBlock,
        entries: &[InspectedEntry],
        is_first: bool,
    ) -> io::Result<()> {
        let file = stat::segment_file_name(segment);
        let is_store = self.is_store;
        match self.format {
            Format::Table => {
                writeln!(self.to, "  {}", block_line(block))?;
                for entry in entries {
                    writeln!(self.to, "    {}", entry_line(entry, is_store))?;
                }
            }
            Format::Plain if self.choice.blocks => {
                writeln!(self.to, "{file}\t{}", block_columns(block))?;
            }
            Format::Plain => {
                for entry in entries {
                    writeln!(self.to, "{}", entry_columns(entry, is_store))?;
                }
            }
            Format::Jsonl => {
                let json_line = |mut object: Value, kind: &str| {
                    object["type"] = kind.into();
                    object["file"] = file.clone().into();
                    with_format_version(object)
                };
                writeln!(self.to, "{}", json_line(block_object(block), "block"))?;
                for entry in entries {
                    let mut object = entry_object(entry, is_store);
                    object["block"] = block.number.into();
                    writeln!(self.to, "{}", json_line(object, "entry"))?;
                }
            }
            Format::Json => {
                begin_json_list(self.to, is_first, block_object(block), "entries")?;
                for (number, entry) in entries.iter().enumerate() {
                    let comma = if number == 0 { "" } else { "," };
                    write!(self.to, "{comma}{}", entry_object(entry, is_store))?;
                }
                write!(self.to, "]}}")?;
            }
        }
        Ok(())
    }
}

/// Writes `object` without its closing brace, and opens a list called `name` as its last field. The
/// caller writes the elements, followed by `]}`.
fn begin_json_list(
    to: &mut dyn Write,
    is_first: bool,
    object: Value,
    name: &str,
) -> io::Result<()> {
    let text = object.to_string();
    let comma = if is_first { "" } else { "," };
    write!(to, "{comma}{},\"{name}\":[", text.strip_suffix('}').unwrap_or(&text))
}

fn segment_line(segment: &InspectedSegment) -> String {
    let InspectedSegment { order, base, .. } = segment;
    let file = stat::segment_file_name(segment);
    let start = segment.boot.epoch;
    let [used, all] = [segment.bytes_used, segment.bytes].map(text::format_size);
    format!("{file}: segment {order}, start {start}, {used} of {all} used, first block {base}")
}

fn segment_object(segment: &InspectedSegment) -> Value {
    stat::with_segment(segment, json!({ "type": "segment" }))
}

fn block_line(block: &InspectedBlock) -> String {
    let mut parts = Vec::new();
    if let Some(hard_state) = block.hard_state {
        let vote = hard_state.voted_for.map_or("no vote".into(), |id| format!("vote for {id}"));
        parts.push(format!("term {}, {vote}", hard_state.term));
    }
    if let Some(from) = block.truncate_from {
        parts.push(format!("truncate from {from}"));
    }
    match u64::from(block.count) {
        0 => {}
        1 => parts.push(format!("entries {}", block.first.0)),
        count => parts.push(format!("entries {} to {}", block.first, block.first.0 + count - 1)),
    }
    // These kinds of block content were described above. List the remaining kinds by name.
    let described = ["hard state", "truncate", "entries"];
    parts.extend(
        block.kinds.iter().filter(|kind| !described.contains(kind)).map(ToString::to_string),
    );
    let durable = if block.durable { "" } else { ", not proven durable" };
    let InspectedBlock { number, offset, synced, commit_hint, .. } = block;
    let size = text::format_size(block.bytes);
    let parts = parts.join(", ");
    format!(
        "block {number} at {offset}, {size}: {parts}; synced {synced}, commit {commit_hint}{durable}"
    )
}

fn block_columns(block: &InspectedBlock) -> String {
    let InspectedBlock { number, offset, bytes, first, count, synced, commit_hint, .. } = block;
    let kinds = block.kinds.join(",");
    let durable = if block.durable { "durable" } else { "-" };
    format!(
        "{number}\t{offset}\t{bytes}\t{kinds}\t{first}\t{count}\t{synced}\t{commit_hint}\t{durable}"
    )
}

fn block_object(block: &InspectedBlock) -> Value {
    let mut object = json!({
        "number": block.number,
        "offset": block.offset,
        "bytes": block.bytes,
        "kinds": block.kinds,
        "first_index": block.first.0,
        "count": block.count,
        "synced": block.synced,
        "commit_hint": block.commit_hint.0,
        "durable": block.durable,
    });
    if let Some(hard_state) = block.hard_state {
        object["term"] = hard_state.term.0.into();
        object["voted_for"] = hard_state.voted_for.map(|id| id.0).into();
    }
    if let Some(from) = block.truncate_from {
        object["truncate_from"] = from.0.into();
    }
    object
}

/// Returns the kind, session and text columns for a log entry.
fn describe_entry(entry: &InspectedEntry, is_store: bool) -> (&'static str, String, String) {
    let entry = &entry.entry;
    match Payload::decode(entry.kind, &entry.payload) {
        Ok(Payload::Backup { change, .. }) => ("backup", "-".into(), change.to_string()),
        Ok(Payload::Noop) => ("noop", "-".into(), String::new()),
        Ok(Payload::Verification(result)) => ("verification", "-".into(), result.to_string()),
        Ok(Payload::MemberData(mut members)) => {
            hide_pass(&mut members);
            ("member_data", "-".into(), shorten(json!(members).to_string().as_bytes()))
        }
        Ok(Payload::Format(FormatChange { version, program })) => {
            ("format", "-".into(), format!("switch to version {version}, by raft {program}"))
        }
        Ok(Payload::Membership(membership)) => {
            ("membership", "-".into(), text::format_members(&membership).join(", "))
        }
        Ok(Payload::Command { position, bytes, .. }) => {
            ("command", shown_position(position).to_string(), describe_command(&bytes, is_store))
        }
        Ok(Payload::RejectedCommand { position, reason, .. }) => {
            ("refused", position.to_string(), reason.to_string())
        }
        Ok(Payload::Admin { position, command, .. }) => {
            ("admin", shown_position(position).to_string(), command.to_string())
        }
        Ok(Payload::Bump { amount, .. }) => {
            ("bump", "-".into(), format!("raise the revision by {amount}"))
        }
        Ok(Payload::Time(time)) => ("time", "-".into(), format!("{} ms", time.cluster_ms)),
        Ok(Payload::Register { one_shot, .. }) => {
            let for_what = if one_shot { ", for one command" } else { "" };
            ("session", entry.index.to_string(), format!("opened{for_what}"))
        }
        Ok(Payload::EndSession { session }) => ("session", session.to_string(), "closed".into()),
        Ok(Payload::Withdraw(request)) => {
            ("session", request.to_string(), "withdrawn, unless already applied".into())
        }
        Err(what) => {
            let kind = if entry.kind == Kind::MEMBERSHIP { "membership" } else { "unknown" };
            (kind, "-".into(), format!("cannot decode: {what}"))
        }
    }
}

/// Decodes a command of the built-in store. Returns `None` if the log belongs to another state
/// machine, or if the command cannot be decoded.
fn store_command(bytes: &Bytes, is_store: bool) -> Option<Command> {
    if is_store { Command::decode(bytes).ok() } else { None }
}

fn describe_command(bytes: &Bytes, is_store: bool) -> String {
    match store_command(bytes, is_store) {
        Some(Command::Message(text)) => shorten(&text),
        Some(txn) => shorten(txn.to_string().as_bytes()),
        None => shorten(bytes),
    }
}

fn shorten(bytes: &[u8]) -> String {
    text::escape_for_terminal(bytes, TEXT_CHARACTERS_MAX)
}

fn entry_line(entry: &InspectedEntry, is_store: bool) -> String {
    let (kind, session, text) = describe_entry(entry, is_store);
    let void = if entry.void { "(void) " } else { "" };
    let at = LogId { term: entry.entry.term, index: entry.entry.index }.to_string();
    let size = text::format_size(entry.entry.payload.len() as u64);
    let line = format!("{at:<10} {kind:<10} {size:>10}  {session:<8} {void}{text}");
    line.trim_end().to_owned()
}

fn entry_columns(entry: &InspectedEntry, is_store: bool) -> String {
    let (kind, session, text) = describe_entry(entry, is_store);
    let index = entry.entry.index;
    let term = entry.entry.term;
    let size = entry.entry.payload.len();
    let void = if entry.void { "void" } else { "-" };
    format!("{index}\t{term}\t{kind}\t{void}\t{size}\t{session}\t{text}")
}

fn put_time(time: EntryTime, put: &mut impl FnMut(&str, Value)) {
    put("cluster_time_ms", time.cluster_ms.into());
    put("date_ms", time.date_ms.into());
}

/// Returns a position as the log stores it, which is `0/0` for an entry without a session.
const fn shown_position(position: Option<SessionPosition>) -> SessionPosition {
    let [session, sequence, lowest_unacknowledged] = SessionPosition::to_numbers(position);
    SessionPosition { session, sequence, lowest_unacknowledged }
}

fn put_header(position: SessionPosition, time: EntryTime, put: &mut impl FnMut(&str, Value)) {
    put("session", position.session.into());
    put("sequence", position.sequence.into());
    put_time(time, put);
}

/// Adds the hash and the retention period of an entry's idempotency key to the entry's JSON object.
fn put_key(CommandKey { key, .. }: CommandKey, put: &mut impl FnMut(&str, Value)) {
    put("idempotency_key", format!("{:032x}", u128::from_be_bytes(key.hash())).into());
    put("retention_ms", key.retention_ms().into());
}

fn entry_object(entry: &InspectedEntry, is_store: bool) -> Value {
    let (kind, _, _) = describe_entry(entry, is_store);
    let mut object = json!({});
    let mut put = |name: &str, value: Value| object[name] = value;
    let payload = &entry.entry.payload;
    put("index", entry.entry.index.0.into());
    put("term", entry.entry.term.0.into());
    put("kind", kind.into());
    put("void", entry.void.into());
    put("size", payload.len().into());
    match Payload::decode(entry.entry.kind, payload) {
        Ok(Payload::Command { position, time, user, address, certificate, key, bytes }) => {
            let position = shown_position(position);
            put_header(position, time, &mut put);
            if let Some(key) = key {
                put_key(key, &mut put);
            }
            put("lowest_unacknowledged", position.lowest_unacknowledged.into());
            match user {
                UserId::ROOT => {}
                UserId::ANONYMOUS => put("user", "anonymous".into()),
                user => put("user", user.to_string().into()),
            }
            if let Some(address) = address {
                put("address", address.to_string().into());
            }
            if let Some(name) = certificate {
                put("certificate", name.as_str().into());
            }
            match store_command(&bytes, is_store) {
                Some(Command::Message(text)) => {
                    output::insert_text_and_base64("text", &text, &mut object)
                }
                Some(txn @ (Command::Txn(_) | Command::PutBack { .. })) => {
                    put("transaction", txn.to_string().into())
                }
                Some(other) => put("change", other.to_string().into()),
                None => output::insert_base64("command", &bytes, &mut object),
            }
        }
        Ok(Payload::RejectedCommand { position, time, key, reason, .. }) => {
            put_header(position, time, &mut put);
            put_key(key, &mut put);
            put("reason", reason.to_string().into());
        }
        Ok(Payload::Admin { position, time, user, command, .. }) => {
            put_header(shown_position(position), time, &mut put);
            put("user", user.to_string().into());
            put("change", command.to_string().into());
        }
        Ok(Payload::Time(time)) => put_time(time, &mut put),
        Ok(Payload::Bump { time, amount, .. }) => {
            put_time(time, &mut put);
            put("amount", amount.into());
        }
        Ok(Payload::Register { one_shot, .. }) => {
            put("session", entry.entry.index.0.into());
            put("one_shot", one_shot.into());
        }
        Ok(Payload::EndSession { session }) => put("ends", session.into()),
        Ok(Payload::Withdraw(request)) => put("withdraws", request.to_string().into()),
        Ok(Payload::Membership(membership)) => {
            put("members", text::format_members(&membership).into());
            output::insert_base64("payload", payload, &mut object);
        }
        Ok(Payload::Backup { change, .. }) => put("backup", change.to_string().into()),
        Ok(Payload::Noop) => {}
        Ok(Payload::Verification(result)) => put("verification", serde_json::json!(result)),
        Ok(Payload::MemberData(mut members)) => {
            hide_pass(&mut members);
            put("member_data", json!(members));
        }
        Ok(Payload::Format(FormatChange { version, program })) => {
            put("format", version.into());
            put("program", program.into());
        }
        Err(what) => {
            put("unknown", what.into());
            output::insert_base64("payload", payload, &mut object);
        }
    }
    object
}
