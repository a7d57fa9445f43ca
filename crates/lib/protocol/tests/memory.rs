//! Tests that the decoders stay within a memory limit for the worst inputs of the maximum size.
#![allow(missing_docs)]

use bytes::{BufMut, Bytes};
use raftwright_core::{Member, Membership, NodeId};
use raftwright_protocol::wire::{
    BODY_BYTES_MAX, Kind, MEMBERSHIP_BYTES_MAX, REPORT_BYTES_MAX, RawFrame, decode_membership,
    encode_membership,
};
use raftwright_testkit::memory::{Cap, within};

/// The protobuf tags of the reply fields that hold the checksum of a member list and of a server
/// report.
const MEMBERS: u8 = 0xd5;
const REPORT: u8 = 0xdd;

fn members(count: u64) -> Membership {
    let member = |id: u64| Member { address: format!(":{}", 9000 + id), incarnation: id.into() };
    Membership {
        initial_members: count,
        members: (1..=count).map(|id| (NodeId(id), member(id))).collect(),
        voters: (1..=count).map(NodeId).collect(),
        old_voters: None,
        pending_change: None,
        outcomes: Vec::new(),
    }
}

/// Tests configurations just below and above the maximum size.
#[test]
fn configurations_near_the_maximum_size() {
    let of = members(10_000);
    let payload = encode_membership(&of);
    assert!(payload.len() < MEMBERSHIP_BYTES_MAX);
    let cap = Cap { base: 4096, each: 16 };
    assert_eq!(within(cap, payload.len(), || decode_membership(&payload)), Ok(of));
    let nothing_but = |field: &[u8]| {
        let many = field.iter().copied().cycle().take(MEMBERSHIP_BYTES_MAX - 1);
        let payload: Bytes = std::iter::once(1).chain(many).collect();
        let cap = Cap { base: 4096, each: 100 };
        assert!(within(cap, payload.len(), || decode_membership(&payload)).is_err());
    };
    // Try lists of the smallest elements: two-byte members, voters and outcomes, individually
    // encoded voters, and nested groups.
    [&b"\x12\0"[..], b"\x18\x01", b"\x32\0", b"\x22\0", b"\x5b"].into_iter().for_each(nothing_but);
    let beyond = Bytes::from(vec![1; MEMBERSHIP_BYTES_MAX + 1]);
    assert!(within(Cap { base: 256, each: 0 }, 0, || decode_membership(&beyond)).is_err());
}

/// Tests the worst case for memory: reports of the maximum size that consist of the smallest
/// possible list elements.
#[test]
fn reports_of_the_smallest_elements_use_little_memory() {
    for (tag, before, element, after) in [
        (MEMBERS, r#"{"members":"#, r#"[1,"",true,true,true,0,true]"#, "}"),
        (REPORT, r#"{"events":"#, r#"[0,0,"","",0,0]"#, "}"),
        (REPORT, r#"{"tail":"#, r#"[0,0,"",[],0]"#, "}"),
        (REPORT, r#"{"refused":"#, "0", "}"),
        (REPORT, r#"{"refused":["#, "[0]", "]}"),
        (REPORT, r#"{"status":{"unknown":"#, "[0]", "}}"),
        (REPORT, r#"{"status":{"members":"#, r#"[1,"",true,true]"#, "}}"),
        (REPORT, r#"{"status":{"stats":{"problems":"#, r#"["","",""]"#, "}}}"),
    ] {
        let list = vec![element; (REPORT_BYTES_MAX - 50) / (element.len() + 1)].join(",");
        let trailer = Bytes::from(format!("{before}[{list}]{after}"));
        let body = [&[tag, 1][..], &crc32c::crc32c(&trailer).to_le_bytes()].concat().into();
        let length = trailer.len();
        let raw = RawFrame { kind: Kind::Reply, body, trailer };
        drop(within(Cap { base: 4096, each: 100 }, length, || raw.decode()));
    }
}

fn put_varint(bytes: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        bytes.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.put_u8(value as u8);
}

/// Tests the worst case for memory: bodies of the maximum size that consist of the smallest
/// possible list elements. prost must stay below the memory limit while decoding them.
#[test]
fn lists_of_the_smallest_elements_use_little_memory() {
    // Each case has a frame kind, the tags of the fields that enclose the list, and one element.
    let lists: [(Kind, &[u8], &[u8]); 3] = [
        (Kind::Bootstrap, &[0x1a], b"\x1a\0"),
        (Kind::Bootstrap, &[0x22], b"\x12\0"),
        (Kind::Admit, &[], b"\x2a\0"),
    ];
    for (kind, path, element) in lists {
        let mut bytes: Vec<u8> = element
            .iter()
            .copied()
            .cycle()
            .take((BODY_BYTES_MAX - 40) / element.len() * element.len())
            .collect();
        for tag in path.iter().rev() {
            let mut outer = vec![*tag];
            put_varint(&mut outer, bytes.len() as u64);
            bytes = [outer, bytes].concat();
        }
        let raw = RawFrame { kind, body: bytes.into(), trailer: Bytes::new() };
        let length = raw.body.len();
        drop(within(Cap { base: 4096, each: 256 }, length, || raw.decode()));
    }
}
