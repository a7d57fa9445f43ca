//! Tests the hash of a trace.

use raftwright_sim::hash::TraceHash;

fn hash(parts: &[&[u8]]) -> u128 {
    let mut hash = TraceHash::default();
    parts.iter().for_each(|part| hash.bytes(part));
    hash.digest()
}

#[test]
fn the_hash_depends_on_order_and_boundaries() {
    assert_eq!(hash(&[b"a", b"b"]), hash(&[b"a", b"b"]));
    assert_ne!(hash(&[b"a", b"b"]), hash(&[b"b", b"a"]));
    assert_ne!(hash(&[b"ab", b""]), hash(&[b"a", b"b"]));
    let words = |text: &str| {
        let mut hash = TraceHash::default();
        hash.text(format_args!("{text}"));
        hash.digest()
    };
    assert_ne!(words("a"), words("b"));
}
