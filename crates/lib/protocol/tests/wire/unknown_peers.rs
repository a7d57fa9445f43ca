//! Tests invalid input: corrupt frames, frames from newer versions, and random bytes.

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes};
use raftwright_core::{
    AppendResult, Index, LogId, Membership, Message, NodeId, Random, RequestId, Term, VoteRejection,
};
use raftwright_protocol::hello::PeerIdentity;
use raftwright_protocol::rejected::{HelloReason, HelloRejected};
use raftwright_protocol::wire::{
    BODY_BYTES_MAX, Frame, FrameDecoder, FrameError, HEADER_BYTES, HELLO_BYTES_MAX, Kind,
    MEMBERSHIP_BYTES_MAX, REPORT_BYTES_MAX, WireError, decode_membership, encode_membership,
};
use raftwright_protocol::{
    Answer, MemberChange, MemberName, ProblemKind, Reason, Rejection, Reply, Request, ServerReport,
};

use crate::samples::{
    all_frames, append_response, bytes_of, decode, membership, vote_rejected, whole,
};

/// Builds a frame with arbitrary header fields and a correct checksum.
fn forged(kind: u8, flags: u8, group: u64, body: &[u8], trailer: &[u8]) -> Vec<u8> {
    let mut head = Vec::new();
    head.put_u32_le((body.len() + trailer.len()) as u32);
    head.put_u8(kind);
    head.put_u8(flags);
    head.put_u16_le(0);
    head.put_u64_le(group);
    let crc = crc32c::crc32c(&head);
    let mut rest = Vec::new();
    rest.put_u32_le(body.len() as u32);
    rest.put_slice(body);
    head.put_u32_le(crc32c::crc32c_append(crc, &rest));
    [head, rest, trailer.to_vec()].concat()
}

#[test]
fn lengths_are_checked_before_anything_is_allocated() {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&(HELLO_BYTES_MAX as u32 + 1).to_le_bytes());
    let mut unknown_peer = FrameDecoder::default();
    unknown_peer.buffer().put_slice(&header);
    assert!(matches!(
        unknown_peer.next_frame(),
        Err(FrameError::TooLong { limit: HELLO_BYTES_MAX, .. })
    ));
    assert!(unknown_peer.buffer().capacity() < HELLO_BYTES_MAX);

    header[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    assert!(matches!(decode(&header), Err(WireError::Frame(FrameError::TooLong { .. }))));
    header[..4].copy_from_slice(&9_u32.to_le_bytes());
    header[20..].copy_from_slice(&10_u32.to_le_bytes());
    assert!(matches!(decode(&header), Err(WireError::Frame(FrameError::BodyTooLong { .. }))));
    let long = BODY_BYTES_MAX as u32 + 1;
    header[..4].copy_from_slice(&long.to_le_bytes());
    header[20..].copy_from_slice(&long.to_le_bytes());
    assert!(matches!(decode(&header), Err(WireError::Frame(FrameError::BodyTooLong { .. }))));
}

/// These requests must fail to decode. Otherwise, a rejection that quotes the address would be too
/// long to forward.
#[test]
fn requests_with_too_long_addresses_are_rejected() {
    let accepts = |length: usize| {
        let long = "x".repeat(length);
        let requests = [
            Request::Transfer { to: Some(long.clone()) },
            Request::Change { request: RequestId(7), change: MemberChange::Add(long.clone()) },
            Request::Change {
                request: RequestId(7),
                change: MemberChange::Remove(MemberName::Address(long.clone())),
            },
            Request::Change {
                request: RequestId(7),
                change: MemberChange::Replace { old: MemberName::Id(NodeId(1)), new: long },
            },
        ];
        requests.map(|request| decode(&bytes_of(&Frame::Request { id: 1, request })).is_ok())
    };
    assert_eq!((accepts(1024), accepts(1025)), ([true; 4], [false; 4]));
}

#[test]
fn a_changed_bit_of_header_or_body_is_found() {
    for (name, frame) in all_frames() {
        let bytes = bytes_of(&frame);
        for bit in 0..frame.encode().head.len() * 8 {
            let mut corrupt = bytes.to_vec();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            // Even if the flipped bit increases the length, the decoder must fail instead of
            // waiting for more bytes.
            assert!(decode(&corrupt).is_err(), "{name}, bit {bit}");
        }
    }
}

#[test]
fn a_changed_bit_of_a_command_is_found() {
    let command = Bytes::from_static(b"beer");
    let request = Request::write(7, 1, 1, command);
    let bytes = bytes_of(&Frame::Request { id: 1, request });
    for bit in 0..32 {
        let mut corrupt = bytes.to_vec();
        let at = corrupt.len() - 1 - bit / 8;
        corrupt[at] ^= 1 << (bit % 8);
        let invalid = WireError::Invalid {
            kind: Kind::Request,
            what: "the command does not match its checksum",
        };
        assert_eq!(decode(&corrupt), Err(invalid));
    }
}

#[test]
fn input_of_a_newer_version_is_distinguished_from_corruption() {
    let unsupported = |what, value| Err(WireError::Frame(FrameError::Unsupported { what, value }));
    assert_eq!(decode(&forged(99, 0, 0, &[], &[])), unsupported("kind", 99));
    assert_eq!(decode(&forged(11, 1, 0, &[], &[])), unsupported("flags", 1));
    assert_eq!(decode(&forged(11, 0, 7, &[], &[])), unsupported("group", 7));
    // An empty body is how a variant from a newer version looks to this decoder.
    for (kind, what) in [
        (4, "bootstrap state"),
        (6, "Raft message type"),
        (7, "request type"),
        (8, "response type"),
    ] {
        match decode(&forged(kind, 0, 0, &[], &[])) {
            Err(WireError::Unsupported { what: found, .. }) => assert_eq!(found, what),
            other => panic!("{kind}: {other:?}"),
        }
    }
    // A rejection (field 10 of the reply) with an unknown reason keeps its outcome and its text,
    // which are fields 1 and 2. The same applies to reason 18, which is no longer used.
    let unknown = [0x52, 7, 0x08, 1, 0x12, 3, b'w', b'h', b'y'];
    let reserved = [0x52, 10, 0x08, 1, 0x12, 3, b'w', b'h', b'y', 0x92, 0x01, 0];
    let answer = Rejection::not_applied(Reason::Invalid("why".into())).into();
    let expected = Frame::Reply { id: 0, reply: Reply { answer, forwarded_to: None } };
    for reply in [&unknown[..], &reserved] {
        assert_eq!(decode(&forged(8, 0, 0, reply, &[])), Ok(Some(expected.clone())));
    }
    // A vote counts only if it is granted explicitly. This vote response (field 5) contains nothing
    // but term 3.
    let response = [0x2a, 2, 0x08, 3];
    assert!(matches!(
        decode(&forged(6, 0, 0, &response, &[])),
        Err(WireError::Unsupported { what: "vote rejection reason", .. })
    ));
    // An unknown field, here field 15 of a ping, is ignored.
    let ping = [0x09, 5, 0, 0, 0, 0, 0, 0, 0, 0x78, 1];
    assert_eq!(decode(&forged(11, 0, 0, &ping, &[])), Ok(Some(Frame::Ping { nonce: 5 })));
}

#[test]
fn the_data_of_a_member_is_bounded() {
    for (bytes, is_valid) in [(2047, true), (2048, false)] {
        let data = [("a".into(), "x".repeat(bytes))].into();
        let rejecter = PeerIdentity { data, ..PeerIdentity::default() };
        let rejection =
            HelloRejected { reason: HelloReason::New, rejecter, rejected: PeerIdentity::default() };
        assert_eq!(decode(&bytes_of(&Frame::Rejected(Box::new(rejection)))).is_ok(), is_valid);
    }
}

/// A receiver that does not know the rejection reason must still display the same text.
#[test]
fn a_rejected_connection_with_an_unknown_reason_keeps_its_text() {
    let party = |address: &str| PeerIdentity { address: address.into(), ..PeerIdentity::default() };
    let (rejecter, rejected) = (party(":9992"), party(":9991"));
    let rejection = HelloRejected { reason: HelloReason::New, rejecter, rejected };
    let text = rejection.to_string();
    let bytes = bytes_of(&Frame::Rejected(Box::new(rejection)));
    // The reason is the last field of the body: a two-byte tag, followed by a length of zero.
    let (body, reason) = bytes[HEADER_BYTES..].split_at(bytes.len() - HEADER_BYTES - 3);
    assert_eq!(reason, [0x92, 0x01, 0]);
    match decode(&forged(3, 0, 0, body, &[])) {
        Ok(Some(Frame::Rejected(found))) => {
            assert!(matches!(found.reason, HelloReason::Invalid(_)));
            assert_eq!(found.to_string(), text);
        }
        other => panic!("an unexpected result: {other:?}"),
    }
}

#[test]
fn invalid_terms_indexes_and_ids_are_rejected() {
    for frame in [
        whole(Message::TimeoutNow { term: Term(u64::MAX) }),
        append_response(AppendResult::Match(Index(1 << 62))),
        append_response(AppendResult::Conflict { prev_index: Index(1), hint: LogId::new(0, 1) }),
        vote_rejected(VoteRejection::LeaderAlive { leader: NodeId(0) }),
    ] {
        assert!(matches!(decode(&bytes_of(&frame)), Err(WireError::Invalid { .. })), "{frame:?}");
    }
}

/// Decodes a reply that carries `json` as its server report.
fn report(json: &str) -> Result<ServerReport, WireError> {
    let body = [&b"\xdd\x01"[..], &crc32c::crc32c(json.as_bytes()).to_le_bytes()].concat();
    match decode(&forged(8, 0, 0, &body, json.as_bytes()))? {
        Some(Frame::Reply { reply: Reply { answer: Answer::Report(report), .. }, .. }) => {
            Ok(*report)
        }
        other => panic!("no report: {other:?}"),
    }
}

#[test]
fn reports_with_invalid_numbers_or_sizes_are_rejected() {
    let whole = serde_json::to_string(&ServerReport::default()).expect("JSON");
    assert_eq!(report(&whole), Ok(ServerReport::default()));
    for key in ["term", "last_index", "last_term", "commit_index", "log_start", "snapshot_index"] {
        let with = |n: u64| whole.replace(&format!("\"{key}\":0"), &format!("\"{key}\":{n}"));
        assert!(report(&with((1 << 62) - 1)).is_ok() && report(&with(1 << 62)).is_err(), "{key}");
    }
    assert!(report(r#"{"reaches":[1]}"#).is_ok() && report(r#"{"reaches":[0]}"#).is_err());
    let padded = |bytes: usize| report(&format!("{}{{}}", " ".repeat(bytes - 2)));
    assert!(padded(REPORT_BYTES_MAX).is_ok() && padded(REPORT_BYTES_MAX + 1).is_err());
}

#[test]
fn a_report_of_a_newer_version_keeps_its_problems() {
    let problems = r#""problems":[{"kind":"fire","summary":"on fire","details":"since noon"}]"#;
    let json = serde_json::to_string(&ServerReport::default()).expect("JSON");
    let json = json.replace(r#""problems":[]"#, problems);
    let json = json.replace(r#""refused":[]"#, r#""refused":[{"what":"newer"}],"newer":1"#);
    let report = report(&json).expect("a report");
    let problem = report.status.stats.problem(ProblemKind::Other).expect("a problem");
    assert_eq!((problem.to_string(), report.rejected), ("on fire: since noon".into(), Vec::new()));
}

#[test]
fn invalid_configurations_are_rejected() {
    let rejected = |change: &dyn Fn(&mut Membership)| {
        let mut membership = membership();
        change(&mut membership);
        decode_membership(&encode_membership(&membership)).expect_err("an invalid configuration")
    };
    rejected(&|m| m.voters.clear());
    rejected(&|m| m.old_voters = Some(BTreeSet::new()));
    rejected(&|m| m.voters.extend([NodeId(77)]));
    rejected(&|m| m.initial_members = u64::MAX);
    rejected(&|m| m.outcomes = vec![m.outcomes[0].clone(); 65]);
    let version = Bytes::from_static(&[2]);
    assert_eq!(
        decode_membership(&version).expect_err("a newer version").to_string(),
        "this version does not support configuration entry version 2"
    );
    assert!(decode_membership(&Bytes::new()).is_err());
    assert!(decode_membership(&Bytes::from(vec![1; MEMBERSHIP_BYTES_MAX + 1])).is_err());
}

#[test]
fn random_input_is_rejected_without_a_panic() {
    let frames: Vec<Bytes> = all_frames().iter().map(|(_, frame)| bytes_of(frame)).collect();
    for seed in 0..20_000 {
        let mut random = Random::new(seed);
        let mut bytes: Vec<u8> = match random.below(3) {
            // Generate random bytes, a random body with a correct checksum, or a valid frame with a
            // modified body.
            0 => (0..random.below(200)).map(|_| random.next_u64() as u8).collect(),
            1 => {
                let body: Vec<u8> = (0..random.below(60)).map(|_| random.below(40) as u8).collect();
                let trailer = vec![1; random.below(70) as usize];
                forged(1 + random.below(12) as u8, 0, 0, &body, &trailer)
            }
            _ => {
                let frame = &frames[random.below(frames.len() as u64) as usize];
                let split = u32::from_le_bytes(frame[20..24].try_into().expect("four")) as usize;
                let (mut body, trailer) = {
                    let (body, trailer) = frame[HEADER_BYTES..].split_at(split);
                    (body.to_vec(), trailer.to_vec())
                };
                let length = body.len() as u64;
                for _ in 0..random.below(4) {
                    if let Some(byte) = body.get_mut(random.below(length) as usize) {
                        *byte = random.next_u64() as u8;
                    }
                }
                forged(frame[4], 0, 0, &body, &trailer)
            }
        };
        let mut decoder = FrameDecoder::default();
        decoder.buffer().put_slice(&bytes);
        while let Ok(Some(raw)) = decoder.next_frame() {
            // An accepted frame must survive another round trip unchanged.
            if let Ok(frame) = raw.decode() {
                assert_eq!(decode(&bytes_of(&frame)), Ok(Some(frame)), "seed {seed}");
            }
        }
        assert!(decoder.buffer().capacity() <= 2 * (HELLO_BYTES_MAX + HEADER_BYTES), "seed {seed}");
        bytes.insert(0, 1);
        if let Ok(membership) = decode_membership(&Bytes::from(bytes)) {
            let again = decode_membership(&encode_membership(&membership));
            assert_eq!(again, Ok(membership), "seed {seed}");
        }
    }
}
