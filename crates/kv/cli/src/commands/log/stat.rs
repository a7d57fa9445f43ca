//! `raft log stat`: summarizes a data directory, including the member that owns it, its log
//! segments and its last entry.

use std::path::Path;

use raftwright_log::{InspectedSegment, Inspection, PeerBoot, Shown};
use raftwright_protocol::wire::decode_membership;
use raftwright_protocol::{Index, LogId, Membership};
use raftwright_replica::replica::decode_configuration;
use serde_json::{Value, json};

use super::verify::{corruption_objects, incomplete_write_object, shown_index};
use crate::errors::Problem;
use crate::offline::snapshots;
use crate::output::{Format, Printer, Table, text};

pub(super) fn show_log_stat(
    inspection: &Inspection,
    dir: &Path,
    output: &Printer,
) -> Result<(), Problem> {
    let mut table = Table::new(&[
        "file", "size", "order", "start", "blocks", "first", "last", "terms", "used%",
    ]);
    for segment in &inspection.segments {
        table.add_row(segment_row(segment));
    }

    match output.format {
        Format::Plain => output.write_table(&table, "segments", Vec::new(), Value::Null),
        Format::Json | Format::Jsonl => output.write_line("", log_stat_object(inspection, dir)),
        Format::Table => {
            let mut text = output.format.facts(&log_facts(inspection, dir), 13);
            if !inspection.segments.is_empty() {
                text += &format!("\n{}", table.format_aligned());
            }
            if !inspection.snapshots.is_empty() {
                let table = snapshots::snapshot_table(&inspection.snapshots);
                text += &format!("\n{}", table.format_aligned());
            }
            output.write_line(text.trim_end(), Value::Null)
        }
    }
}

/// Returns the names and values that are printed above the segment table.
fn log_facts(inspection: &Inspection, dir: &Path) -> Vec<(&'static str, String)> {
    let Inspection { identity, log, .. } = inspection;
    let membership_state = match inspection.removed_at {
        None => "member".to_owned(),
        Some(at) => format!("removed at index {at}"),
    };
    let vote = log.hard_state.voted_for.map_or("no vote".into(), |id| format!("voted for {id}"));
    let shown = match &inspection.shown {
        Shown::At(index) => format!("lines up to index {index}"),
        Shown::Lost(why) => format!("unknown: {why}"),
    };
    let used: u64 = inspection.segments.iter().map(|segment| segment.bytes_used).sum();
    let all: u64 = inspection.segments.iter().map(|segment| segment.bytes).sum();
    let spare: u64 = inspection.spares.iter().map(|(_, bytes)| bytes).sum();
    let blocks: usize = inspection.segments.iter().map(|segment| segment.blocks.len()).sum();
    let [used, all, spare] = [used, all, spare].map(text::format_size);
    let blocks = text::format_count(blocks, "block");
    let segments = text::format_count(inspection.segments.len(), "segment");
    let peers: Vec<_> =
        log.peers.iter().map(|peer| format!("{} (start {})", peer.id, peer.epoch)).collect();
    let begins = match log.start.index.0 {
        0 => "with the first entry".into(),
        _ => format!("after entry {}", log.start),
    };
    vec![
        ("directory", dir.display().to_string()),
        ("node", format!("{}, {}, {membership_state}", identity.id, identity.address)),
        ("data of", inspection.state_machine.clone().unwrap_or_else(|| "no state machine".into())),
        ("cluster", format!("{:032x}", identity.cluster)),
        ("incarnation", format!("{:032x}", identity.incarnation)),
        ("starts", inspection.starts.to_string()),
        ("members", describe_members(inspection).join(", ")),
        ("peers", if peers.is_empty() { "none".into() } else { peers.join(", ") }),
        ("term", format!("{}, {vote}", log.hard_state.term)),
        ("begins", begins),
        ("last entry", inspection.last().to_string()),
        ("committed", format!("at least up to index {}", log.commit_hint)),
        ("printed", shown),
        ("log", format!("{used} in {blocks}, {segments} of {all} in total")),
        ("spare", format!("{}, {spare}", text::format_count(inspection.spares.len(), "segment"))),
    ]
}

/// Describes the members in the newest configuration, which is either in the log or in the snapshot
/// that the log continues from. If neither contains a configuration, describes the initial members.
fn describe_members(inspection: &Inspection) -> Vec<String> {
    let newest = inspection.log.memberships.last();
    let in_log = newest.map(|(at, payload)| match decode_membership(payload) {
        Ok(membership) => Ok((*at, membership)),
        Err(error) => Err(format!("cannot decode entry {at}: {error}")),
    });
    let in_snapshot = inspection.log.snapshot.map(|id| configuration_in_snapshot(inspection, id));
    let latest = match (&in_log, &in_snapshot) {
        (Some(Ok((log_at, _))), Some(Ok((snapshot_at, _)))) if log_at <= snapshot_at => in_snapshot,
        _ => in_log.or(in_snapshot),
    };

    match latest {
        Some(Ok((_, membership))) => text::format_members(&membership),
        Some(Err(why)) => vec![why],
        None => (1..)
            .zip(&inspection.identity.initial_members)
            .map(|(id, member)| format!("n{id} {}", member.address))
            .collect(),
    }
}

/// Returns the configuration that is stored in the snapshot at `id`.
fn configuration_in_snapshot(
    inspection: &Inspection,
    id: LogId,
) -> Result<(Index, Membership), String> {
    let opened = inspection.open_snapshot(id).map_err(|error| error.to_string())?;
    let mut contents = opened.contents().map_err(|error| error.to_string())?;
    let found = decode_configuration(&contents.take_server_bytes());
    found.map_err(|error| format!("cannot decode snapshot {id}: {error}"))
}

fn segment_row(segment: &InspectedSegment) -> Vec<String> {
    let dash = || "-".to_owned();
    let indexes = segment_index_range(segment);
    let terms = match segment_term_range(segment) {
        None => dash(),
        Some((first, last)) if first == last => first.to_string(),
        Some((first, last)) => format!("{first}..{last}"),
    };
    vec![
        segment_file_name(segment),
        text::format_size(segment.bytes),
        segment.order.to_string(),
        segment.boot.epoch.to_string(),
        segment.blocks.len().to_string(),
        indexes.map_or_else(dash, |(first, _)| first.to_string()),
        indexes.map_or_else(dash, |(_, last)| last.to_string()),
        terms,
        (segment.bytes_used * 100 / segment.bytes.max(1)).to_string(),
    ]
}

/// Returns the path of a segment relative to the member's directory, such as `wal/07.seg`.
pub(super) fn segment_file_name(segment: &InspectedSegment) -> String {
    let name = segment.file.file_name().unwrap_or_default();
    format!("wal/{}", name.to_string_lossy())
}

/// Returns the lowest and highest log index in a segment, including entries that were truncated
/// later.
fn segment_index_range(segment: &InspectedSegment) -> Option<(u64, u64)> {
    let blocks = || segment.blocks.iter().filter(|block| block.count > 0);
    let first = blocks().map(|block| block.first.0).min()?;
    let last = blocks().map(|block| block.first.0 + u64::from(block.count) - 1).max()?;
    Some((first, last))
}

fn segment_term_range(segment: &InspectedSegment) -> Option<(u64, u64)> {
    let terms = || segment.blocks.iter().filter_map(|block| block.terms);
    let first = terms().map(|(first, _)| first.0).min()?;
    Some((first, terms().map(|(_, last)| last.0).max()?))
}

/// Adds a segment's file name, position in the log and size to a JSON object.
pub(super) fn with_segment(segment: &InspectedSegment, mut object: Value) -> Value {
    object["file"] = segment_file_name(segment).into();
    object["order"] = segment.order.into();
    object["start"] = segment.boot.epoch.into();
    object["bytes"] = segment.bytes.into();
    object["bytes_used"] = segment.bytes_used.into();
    object["first_block"] = segment.base.into();
    object
}

fn log_stat_object(inspection: &Inspection, dir: &Path) -> Value {
    let Inspection { identity, log, .. } = inspection;
    let segment = |segment: &InspectedSegment| {
        let (first_index, last_index) = segment_index_range(segment).unzip();
        let (first_term, last_term) = segment_term_range(segment).unzip();
        let contents = json!({
            "blocks": segment.blocks.len(),
            "first_index": first_index,
            "last_index": last_index,
            "first_term": first_term,
            "last_term": last_term,
        });
        with_segment(segment, contents)
    };
    let peer = |peer: &PeerBoot| {
        json!({
            "id": peer.id.0,
            "incarnation": format!("{:032x}", peer.incarnation),
            "start": peer.epoch,
        })
    };
    json!({
        "directory": dir.display().to_string(),
        "state_machine": inspection.state_machine,
        "state": if inspection.removed_at.is_some() { "removed" } else { "member" },
        "id": identity.id.0,
        "address": identity.address,
        "cluster": format!("{:032x}", identity.cluster),
        "incarnation": format!("{:032x}", identity.incarnation),
        "removed_at": inspection.removed_at.map(|index| index.0),
        "starts": inspection.starts,
        "members": describe_members(inspection),
        "peers": log.peers.iter().map(peer).collect::<Vec<_>>(),
        "term": log.hard_state.term.0,
        "voted_for": log.hard_state.voted_for.map(|id| id.0),
        "last_index": log.last_index.0,
        "last_term": inspection.last().term.0,
        "commit_hint": log.commit_hint.0,
        "shown": shown_index(inspection),
        "log_start": inspection.log.start.index.0,
        "snapshots": snapshots::snapshot_objects(inspection),
        "segments": inspection.segments.iter().map(segment).collect::<Vec<_>>(),
        "spares": inspection.spares.iter().map(|(file, bytes)| json!({
            "file": file.display().to_string(),
            "bytes": bytes,
        })).collect::<Vec<_>>(),
        "torn_end": incomplete_write_object(inspection),
        "corruptions": corruption_objects(inspection),
    })
}
