//! Tests the encoding of log entries.

use bytes::{Bytes, BytesMut};
use raftwright_core::{Index, Term};
use raftwright_log::{Kind, decode_entries, encode_entry, encoded_len};

fn two() -> Vec<u8> {
    let mut out = BytesMut::new();
    out.extend(encode_entry(Index(7), Term(2), Kind::COMMAND, &[b"I like", b" beer."]));
    out.extend(encode_entry(Index(8), Term(3), Kind::NOOP, &[]));
    out.to_vec()
}

#[test]
fn decodes_what_it_encodes() {
    let entries = decode_entries(&Bytes::from(two())).unwrap();
    assert_eq!(entries.len(), 2);
    assert_eq!(entries[0].payload, "I like beer.");
    assert_eq!((entries[0].index, entries[0].term), (Index(7), Term(2)));
    assert_eq!((entries[1].kind, entries[1].payload.len()), (Kind::NOOP, 0));
    assert_eq!(two().len(), encoded_len(12) + encoded_len(0));
}

#[test]
fn every_flipped_bit_is_noticed() {
    let good = two();
    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(decode_entries(&Bytes::from(bad)).is_err(), "bit {bit} went unnoticed");
    }
}

#[test]
fn every_cut_is_noticed() {
    let good = two();
    for length in 1..good.len() {
        let whole = length == encoded_len(12);
        let cut = Bytes::copy_from_slice(&good[..length]);
        assert_eq!(decode_entries(&cut).is_ok(), whole, "cut at {length}");
    }
}

#[test]
fn gaps_and_falling_terms_are_rejected() {
    let mut gap = BytesMut::new();
    gap.extend(encode_entry(Index(1), Term(1), Kind::NOOP, &[]));
    gap.extend(encode_entry(Index(3), Term(1), Kind::NOOP, &[]));
    let error = decode_entries(&gap.freeze()).unwrap_err();
    assert_eq!(error.to_string(), "found entry 3 where entry 2 belongs, at byte 32");
    let mut fall = BytesMut::new();
    fall.extend(encode_entry(Index(1), Term(2), Kind::NOOP, &[]));
    fall.extend(encode_entry(Index(2), Term(1), Kind::NOOP, &[]));
    let error = decode_entries(&fall.freeze()).unwrap_err();
    assert_eq!(error.to_string(), "the term decreases at entry 2, at byte 32");
}
