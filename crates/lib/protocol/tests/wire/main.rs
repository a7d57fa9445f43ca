//! Tests the wire format: golden bytes that must never change, round trips, and corrupt or unknown
//! input.
//!
//! After a release, existing golden lines must not change, because servers of that release must
//! still understand the frames. To regenerate the golden bytes, run:
//!
//! ```text
//! UPDATE_GOLDENFILES=1 cargo test -p raftwright-protocol --test wire
//! ```
#![allow(missing_docs)]

mod samples;
mod unknown_peers;

use std::collections::BTreeSet;
use std::fmt::Write as _;

use bytes::{BufMut, Bytes};
use raftwright_core::{AppendEntries, EntryKind, EntryMeta, Index, LogId, Message, Term};
use raftwright_protocol::hello::HelloReason;
use raftwright_protocol::wire::{
    FitnessReport, Frame, Kind, LogDigest, PeerContent, PeerMessage, decode_membership,
    encode_membership, encode_message,
};

use samples::{ENTRY, all_frames, bytes_of, decode, decoder, demoting, membership, replacing};

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/wire_golden.txt");

/// Returns the contents of the golden file: one line per sample, with its name and its bytes in
/// hex.
fn encoded_samples() -> String {
    let mut found = String::new();
    for (name, frame) in all_frames() {
        writeln!(found, "{name}: {}", hex(&bytes_of(&frame))).expect("a string takes all");
    }
    for whole in [membership(), replacing(), demoting()] {
        writeln!(found, "membership: {}", hex(&encode_membership(&whole))).expect("as above");
    }
    found
}

#[test]
fn the_bytes_never_change() {
    let found = encoded_samples();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(GOLDEN, &found).expect("a writable golden file");
    }
    let golden = std::fs::read_to_string(GOLDEN).expect("a readable golden file");
    for (found, golden) in found.lines().zip(golden.lines()) {
        assert_eq!(found, golden);
    }
    assert_eq!(found.lines().count(), golden.lines().count());
}

/// `wire_previous.txt` has golden lines that this release no longer writes. Version 0.6.0 decides by
/// itself that its cluster replaces another, and must not stop this one.
#[test]
fn only_a_replacement_that_an_operator_has_asked_for_is_obeyed() {
    for line in include_str!("../wire_previous.txt").lines() {
        let (name, text) = line.split_once(": ").expect("a name");
        let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).expect("hexadecimal digits");
        let bytes: Vec<u8> = (0..text.len()).step_by(2).map(byte).collect();
        let Ok(Some(Frame::Rejected(rejected))) = decode(&bytes) else { panic!("{name}") };
        let is_obeyed = matches!(rejected.reason, HelloReason::Replaced { .. });
        assert_eq!(is_obeyed, name == "replaced by 0.7.0", "{name}");
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"))
}

#[test]
fn every_kind_is_among_the_golden_frames() {
    let kinds: BTreeSet<Kind> = all_frames()
        .iter()
        .filter_map(|(_, frame)| {
            let mut decoder = decoder();
            decoder.buffer().put_slice(&bytes_of(frame));
            Some(decoder.next_frame().ok()??.kind)
        })
        .collect();
    assert_eq!(kinds, (0..=u8::MAX).filter_map(|byte| Kind::try_from(byte).ok()).collect());
}

#[test]
fn every_frame_survives_encoding_and_decoding() {
    for (name, frame) in all_frames() {
        assert_eq!(decode(&bytes_of(&frame)), Ok(Some(frame)), "{name}");
    }
    for whole in [membership(), replacing(), demoting()] {
        assert_eq!(decode_membership(&encode_membership(&whole)), Ok(whole));
    }
}

#[test]
fn frames_arrive_in_pieces_of_any_size() {
    let frames: Vec<Frame> = all_frames().into_iter().map(|(_, frame)| frame).collect();
    let stream: Vec<u8> = frames.iter().flat_map(|frame| bytes_of(frame).to_vec()).collect();
    for size in [1, 2, 23, 24, 25, 1000, stream.len()] {
        let mut decoder = decoder();
        let mut arrived = Vec::new();
        for piece in stream.chunks(size) {
            decoder.buffer().put_slice(piece);
            while let Some(raw) = decoder.next_frame().expect("a frame") {
                arrived.push(raw.decode().expect("a frame"));
            }
        }
        assert_eq!(arrived, frames);
    }
}

#[test]
fn entries_are_not_copied_when_sent_or_received() {
    let meta = EntryMeta { term: Term(3), size: 32, kind: EntryKind::Command };
    let message = Message::AppendEntries(AppendEntries {
        term: Term(3),
        prev_log_id: LogId::new(5, 2),
        entries: vec![meta.clone(), meta.clone()],
        commit_index: Index(4),
        round: 0,
    });
    let slices = [Bytes::from(ENTRY.to_vec()), Bytes::from(ENTRY.to_vec())];
    let digest = LogDigest { through: Index(4), value: 0xd1, responses: 0, time: 70 };
    let fitness = FitnessReport {
        free_log_bytes: 77,
        is_full: true,
        is_stuck: true,
        ..FitnessReport::default()
    };
    let encoded = encode_message(&message, &slices, fitness, Some(digest));
    let sent: Vec<*const u8> = encoded.trailer.iter().map(|slice| slice.as_ptr()).collect();
    assert_eq!(sent, slices.each_ref().map(|slice| slice.as_ptr()));
    assert_eq!(encoded.byte_count(), encoded.head.len() + 64);

    let mut decoder = decoder();
    encoded.slices().for_each(|slice| decoder.buffer().put_slice(slice));
    let arrived = decoder.buffer()[encoded.head.len()..].as_ptr();
    let raw = decoder.next_frame().expect("a valid frame").expect("a complete frame");
    assert_eq!(raw.trailer.as_ptr(), arrived);
    let Ok(Frame::Message(PeerMessage {
        fitness:
            FitnessReport {
                free_log_bytes: 77,
                is_full: true,
                is_stuck: true,
                is_corrupt: false,
                has_lost_entries: false,
                ..
            },
        content,
        digest: Some(said),
    })) = raw.decode()
    else {
        panic!("an unexpected frame");
    };
    assert_eq!(said, digest);
    let PeerContent::Append(head, entries) = content else { panic!("an unexpected message") };
    assert_eq!(entries.as_ptr(), arrived);
    assert!(head.with_entries(vec![meta.clone()]).is_err());
    assert_eq!(head.with_entries(vec![meta.clone(), meta]), Ok(message));
}

#[test]
fn an_answer_of_any_size_fits_into_a_frame_once_it_is_limited() {
    use raftwright_protocol::{Answer, LogId, Reason, Rejection, Reply};

    let written = |size| Answer::Written { at: LogId::new(5, 2), response: vec![0; size].into() };
    let limit = raftwright_protocol::wire::RESPONSE_BYTES_MAX;
    let wordy = Rejection::not_applied(Reason::Invalid("\u{20ac}".repeat(100_000))).into();
    for mut answer in [written(limit), written(2 * limit), wordy] {
        answer.limit_size();
        let frame = Frame::Reply { id: 1, reply: Reply { answer, forwarded_to: None } };
        assert!(Frame::from_bytes(&frame.to_bytes()) == Some(frame));
    }
}
