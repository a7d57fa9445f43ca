//! Tests how the `print` command renders the message log.

use bytes::Bytes;
use raftwright_replica::Render;
use raftwright_store::{Messages, View};

fn text(view: &View) -> Vec<u8> {
    let mut text = Vec::new();
    view.render(&mut text).expect("a Vec takes everything");
    text
}

/// Renders messages in a simple way, as a reference for the real implementation.
fn reference_model(messages: &[Vec<u8>]) -> Vec<u8> {
    let shown = messages.iter().map(|message| {
        let shown = |byte: &u8| match byte {
            b'\n' => b"\\n".to_vec(),
            b'\r' => b"\\r".to_vec(),
            other => vec![*other],
        };
        message.iter().flat_map(shown).collect::<Vec<u8>>()
    });
    let joined = shown.collect::<Vec<_>>().join(&b' ');
    [&b"Logs ["[..], &joined, b"]"].concat()
}

/// Returns a pseudorandom number (xorshift64*). Its statistical quality does not matter for these
/// tests.
fn random(state: &mut u64) -> u64 {
    *state ^= *state >> 12;
    *state ^= *state << 25;
    *state ^= *state >> 27;
    state.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11
}

#[test]
fn views_match_a_simple_implementation_and_never_change() {
    for seed in 1..=4 {
        let mut state = seed;
        let (mut messages, mut naive) = (Messages::default(), Vec::new());
        let mut views = Vec::new();
        for _ in 0..200 {
            let long = random(&mut state).is_multiple_of(40);
            let length = random(&mut state) % if long { 70_000 } else { 2_000 };
            let byte = b"ab \n\r\\\xff"[(random(&mut state) % 7) as usize];
            let mut message = vec![b'x'; length as usize];
            message.iter_mut().step_by(7).for_each(|place| *place = byte);
            messages.push(&Bytes::from(message.clone()));
            naive.push(message);
            if random(&mut state).is_multiple_of(32) {
                views.push((messages.view(u64::MAX), naive.len()));
            }
        }
        assert_eq!(messages.count(), 200);
        views.push((messages.view(u64::MAX), naive.len()));
        for (view, length) in views {
            assert!(
                text(&view) == reference_model(&naive[..length]),
                "seed {seed}, {length} messages"
            );
        }
    }
}

#[test]
fn printed_messages_have_their_line_breaks_escaped() {
    let mut messages = Messages::default();
    assert_eq!(text(&messages.view(u64::MAX)), b"Logs []");
    for message in [&b""[..], b"a\nb", b"c\r\n", b"\\n", b"\xff\x00"] {
        messages.push(&Bytes::copy_from_slice(message));
    }
    assert_eq!(text(&messages.view(u64::MAX)), b"Logs [ a\\nb c\\r\\n \\n \xff\x00]");
}

#[test]
fn a_long_view_shows_its_ends_and_the_number_of_omitted_messages() {
    let (mut messages, mut all) = (Messages::default(), Vec::new());
    // The messages fill more than one segment.
    for number in 0..3_000_u32 {
        let mut message = format!("{number:05}").into_bytes();
        message.resize(if number % 3 == 0 { 9_000 } else { 5 }, b'x');
        all.push(message);
        messages.push(&Bytes::from(all[all.len() - 1].clone()));
    }
    let shown = |max| String::from_utf8(text(&messages.view(max))).expect("text");
    assert_eq!(shown(30), "Logs [... 2998 more ... 02998 02999]");
    for max in [0, 1, 7, 11, 100, 20_000, 40_000, 9_000_000] {
        let line = shown(max);
        let (first, rest) = line.split_once("... ").expect("shortened");
        let (left_out, last) = rest.split_once(" more ...").expect("counted");
        let first = first.trim_start_matches("Logs [").split_whitespace();
        let last = last.trim_end_matches(']').split_whitespace();
        let (first, last): (Vec<_>, Vec<_>) = (first.collect(), last.collect());
        let left_out: usize = left_out.parse().expect("a number");
        assert_eq!(first.len() + left_out + last.len(), all.len(), "{max}");
        assert!(first.iter().zip(&all).all(|(one, other)| one.as_bytes() == other), "{max}");
        let end = &all[all.len() - last.len()..];
        assert!(last.iter().zip(end).all(|(one, other)| one.as_bytes() == other), "{max}");
        assert!(line.len() as u64 <= max + 40, "{max}: {}", line.len());
    }
}
