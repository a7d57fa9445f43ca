//! Text, JSON and binary values.

use raftwright_values::{Format, readable};

use crate::diff;

#[test]
fn formats_are_recognized_and_escaped() {
    let cases: [(&[u8], Format, &str); 5] = [
        (b"", Format::Text, ""),
        ("é\tb\r\n\u{202e}\u{9b}".as_bytes(), Format::Text, "é\\tb\\r\n\\u{202e}\\u{9b}"),
        (b"{broken", Format::Text, "{broken"),
        (b"\x1b[2J\0\xff\n", Format::Binary, "\\x1b[2J\\0\\xff\\n"),
        (
            br#"{"b":1.10,"b":[1e999,{}],"a":"\"}"}"#,
            Format::Json,
            "{\n  \"b\": 1.10,\n  \"b\": [\n    1e999,\n    {}\n  ],\n  \"a\": \"\\\"}\"\n}",
        ),
    ];
    for (value, format, text) in cases {
        let shown = readable(value);
        assert_eq!((shown.format, &*shown.text), (format, text));
    }
}

#[test]
fn text_is_compared_by_lines_with_context() {
    assert_eq!(
        diff("a\n1\n2\n3\n4\n5\n6\n7\nb\n", "A\n1\n2\n3\n4\n5\n6\n7\nB\n").join("|"),
        "- a|+ A|  1|  2|  3|...|  5|  6|  7|- b|+ B"
    );
    assert_eq!(diff("", "a\nb\n"), ["+ a", "+ b"]);
    assert!(diff("same", "same").is_empty());
}

#[test]
fn changes_of_whitespace_are_visible() {
    assert_eq!(diff("a\n", "a"), ["- a", "+ a", "+ (no newline at the end)"]);
    assert_eq!(diff("a", "a "), ["- a", "+ a\\u{20}"]);
    assert_eq!(diff("a\t", "a\\t"), ["- a\\t", "+ a\\\\t"]);
    assert_eq!(diff("", "\n"), ["+ \"\\n\""]);
    assert_eq!(diff("[1,2]", "[1, 2]"), ["- [1,2]", "+ [1, 2]"]);
}

#[test]
fn a_change_at_the_end_of_large_json_is_a_few_short_lines() {
    let value = |last| format!(r#"{{"items":[{}0],"last":{last}}}"#, "1234567,".repeat(8700));
    assert_eq!(
        diff(value(1), value(2)),
        ["      1234567,", "      0", "    ],", "-   \"last\": 1", "+   \"last\": 2", "  }"]
    );
}

#[test]
fn a_long_line_shows_only_the_surroundings_of_its_changes() {
    let (middle, context) = ("é".repeat(30_000), "é".repeat(20));
    assert_eq!(
        diff(format!("a{middle}b"), format!("c{middle}d")),
        [
            format!("- a{context}…"),
            format!("+ c{context}…"),
            "...".to_owned(),
            format!("- …{context}b"),
            format!("+ …{context}d"),
        ]
    );
    let shortened = format!("  {}…", "é".repeat(100));
    assert_eq!(diff(format!("{middle}\na"), format!("{middle}\nb")), [&shortened, "- a", "+ b"]);
}

#[test]
fn binary_values_show_their_changed_parts() {
    assert_eq!(diff(b"\0old\x1b", b"\0new\x1b"), ["- \\0old\\x1b", "+ \\0new\\x1b"]);
    let value = |last| [vec![0; 5000], vec![last]].concat();
    let context = "\\0".repeat(40);
    assert_eq!(
        diff(value(1), value(2)),
        [format!("- …{context}\\x01"), format!("+ …{context}\\x02")]
    );
}
