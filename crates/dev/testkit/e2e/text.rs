//! Parsers for the lines that the binary prints.

/// Returns `true` if `text` is a timestamp in the format of Go's `log` package, such as
/// `2024/02/23 18:42:30`.
pub fn is_stamp(text: &str) -> bool {
    let pattern = "dddd/dd/dd dd:dd:dd";
    text.len() == pattern.len()
        && text.chars().zip(pattern.chars()).all(|(found, expected)| match expected {
            'd' => found.is_ascii_digit(),
            _ => found == expected,
        })
}

/// Strips the timestamp from a line of state machine output. Returns `None` if the line has no
/// timestamp.
pub fn unstamped(line: &str) -> Option<&str> {
    let (stamp, rest) = line.split_at_checked(19)?;
    is_stamp(stamp).then_some(())?;
    rest.strip_prefix(' ')
}

/// Parses the index and the term from a line such as `appended at index 7 of the Raft log, term 2`.
pub fn appended_at(line: &str) -> Option<(u64, u64)> {
    let (index, term) =
        line.strip_prefix("appended at index ")?.split_once(" of the Raft log, term ")?;
    Some((index.parse().ok()?, term.parse().ok()?))
}

#[test]
fn time_stamps_are_recognised() {
    assert!(is_stamp("2024/02/23 18:42:30"));
    for other in ["2024-02-23 18:42:30", "2024/02/23 18:42:30.5", "2024/2/23 18:42:30", ""] {
        assert!(!is_stamp(other), "{other}");
    }
    assert_eq!(unstamped("2024/02/23 18:42:30 Count 3"), Some("Count 3"));
    assert_eq!(unstamped("2024/02/23 18:42:30Count 3"), None);
    assert_eq!(unstamped("Count 3"), None);
}

#[test]
fn indexes_and_terms_are_parsed() {
    assert_eq!(appended_at("appended at index 7 of the Raft log, term 2"), Some((7, 2)));
    for other in
        ["appended at index 7", "appended at index 7 of the Raft log, term 2.", "index 7, term 2"]
    {
        assert_eq!(appended_at(other), None, "{other}");
    }
}
