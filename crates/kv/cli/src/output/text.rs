//! Formats sizes, times, members and raw bytes for human readers.

use raftwright_protocol::{Membership, NodeId};

/// The maximum length of a host name plus port, in characters.
const ADDRESS_CHARACTERS_MAX: usize = 262;

/// Formats a size, as in `512 B`, `64 KiB` or `1.5 MiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    let units = ["KiB", "MiB", "GiB", "TiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    // Compute in tenths and round down, so that the result is never `1024.0 KiB`.
    let mut tenths = bytes.saturating_mul(10) / 1024;
    let mut unit = 0;
    while tenths >= 10_240 && unit + 1 < units.len() {
        tenths /= 1024;
        unit += 1;
    }
    let unit = units[unit];
    match tenths % 10 {
        0 => format!("{} {unit}", tenths / 10),
        tenth => format!("{}.{tenth} {unit}", tenths / 10),
    }
}

/// Formats a size for a table column, as in `1.5 MiB` or `64 MiB`. Prints a dash for 0, which means
/// that nothing was measured.
pub(crate) fn format_size_or_dash(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) if bytes >> shift < 10 => {
            let tenths = (bytes >> (shift - 10)) * 10 / 1024;
            format!("{}.{} {unit}", tenths / 10, tenths % 10)
        }
        Some((shift, unit)) => format!("{} {unit}", bytes >> shift),
        None if bytes == 0 => "-".into(),
        None => format!("{bytes} B"),
    }
}

/// Returns each member's ID and address, as in `n1 :9990`.
pub(crate) fn format_members(membership: &Membership) -> Vec<String> {
    let name = |id: &NodeId, address: &str| {
        let role = if membership.voters.contains(id) { "" } else { " (no vote)" };
        format!("{id} {}{role}", escape_for_terminal(address.as_bytes(), ADDRESS_CHARACTERS_MAX))
    };
    membership.members.iter().map(|(id, member)| name(id, &member.address)).collect()
}

/// Converts bytes to text that is safe to print on a terminal. Control characters, invisible
/// characters, backslashes and invalid UTF-8 are escaped. If the result is longer than `max`
/// characters, it is truncated and an ellipsis is appended.
pub(crate) fn escape_for_terminal(bytes: &[u8], max: usize) -> String {
    let mut text = String::new();
    let mut left = max;
    for chunk in bytes.utf8_chunks() {
        let mut valid = chunk.valid();
        while let Some(first) = valid.chars().next() {
            // Most text needs no escaping and may be long, so copy each plain run in one piece.
            let plain = valid.bytes().position(|byte| !is_plain(byte)).unwrap_or(valid.len());
            let (taken, piece) = match (plain, first) {
                (0, '\'' | '"') => (1, first.to_string()),
                (0, _) => (first.len_utf8(), first.escape_debug().collect()),
                (plain, _) if plain > left => return text + &valid[..left] + "…",
                (plain, _) => (plain, valid[..plain].to_owned()),
            };
            let Some(rest) = left.checked_sub(piece.chars().count()) else { return text + "…" };
            left = rest;
            valid = &valid[taken..];
            text.push_str(&piece);
        }
        for byte in chunk.invalid() {
            let Some(rest) = left.checked_sub(4) else { return text + "…" };
            left = rest;
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// Returns `true` for a printable ASCII character, except quotes and backslashes.
const fn is_plain(byte: u8) -> bool {
    matches!(byte, b' '..=b'~') && !matches!(byte, b'\'' | b'"' | b'\\')
}

/// Formats milliseconds, as in `1.25 s`.
pub(crate) fn format_seconds(ms: u64) -> String {
    format!("{}.{:02} s", ms / 1000, ms % 1000 / 10)
}

/// Formats microseconds with a suitable unit. Prints a dash for 0, which means that nothing was
/// measured.
pub(crate) fn format_duration(micros: u64) -> String {
    match micros {
        0 => "-".into(),
        1..1_000 => format!("{micros} µs"),
        1_000..10_000 => format!("{}.{} ms", micros / 1000, micros % 1000 / 100),
        10_000..10_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{} s", micros / 1_000_000),
    }
}

/// Formats a count with a singular or plural noun, as in `1 segment` or `2 segments`.
pub(crate) fn format_count(number: impl ToString, what: &str) -> String {
    let number = number.to_string();
    format!("{number} {what}{}", if number == "1" { "" } else { "s" })
}

/// Formats milliseconds since the Unix epoch in the format that `--to-time` accepts:
/// `2027-01-31T14:05:00.250Z`.
pub(crate) fn format_date(ms: u64) -> String {
    if let Ok(signed) = i64::try_from(ms)
        && let Ok(time) = jiff::Timestamp::from_millisecond(signed)
    {
        return format!("{time:.3}");
    }
    format!("{ms} ms after 1970")
}

/// Formats a time as Go's `log` package does: `2024/02/23 18:42:30`.
pub(crate) fn format_timestamp(time: &jiff::ZonedDateTime) -> String {
    time.strftime("%Y/%m/%d %H:%M:%S").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped_and_long_text_is_truncated() {
        let cases: [(&[u8], &str); 8] = [
            (b"I like beer.", "I like beer."),
            ("Prost, Größe 🍺".as_bytes(), "Prost, Größe 🍺"),
            (b"it's \"quoted\"", "it's \"quoted\""),
            (b"a\nb\r\tc\0", "a\\nb\\r\\tc\\0"),
            (b"\x1b[31mred\x1b[0m\x07", "\\u{1b}[31mred\\u{1b}[0m\\u{7}"),
            ("\u{202e}gnihton\u{200b}\u{9b}".as_bytes(), "\\u{202e}gnihton\\u{200b}\\u{9b}"),
            (b"\xff\xfea\xe2\x82", "\\xff\\xfea\\xe2\\x82"),
            (b"C:\\n", "C:\\\\n"),
        ];
        for (bytes, text) in cases {
            assert_eq!(escape_for_terminal(bytes, 100), text);
        }
        assert_eq!(escape_for_terminal(b"beer", 4), "beer");
        assert_eq!(escape_for_terminal(b"beers", 4), "beer…");
        assert_eq!(escape_for_terminal(b"\xff\xff", 7), "\\xff…");
        assert_eq!(escape_for_terminal(b"\xff\xff", 8), "\\xff\\xff");
        assert_eq!(
            (format_count(0, "segment"), format_count(1, "segment")),
            ("0 segments".into(), "1 segment".into())
        );
    }

    #[test]
    fn timestamps_use_the_format_of_the_go_log_package() {
        let time = "2025-01-02T03:04:05.999+01:00[+01:00]".parse().expect("a time");
        assert_eq!(format_timestamp(&time), "2025/01/02 03:04:05");
    }

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        let cases = [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1 KiB"),
            (1536, "1.5 KiB"),
            (65536, "64 KiB"),
            ((1 << 20) - 1, "1023.9 KiB"),
            (1 << 20, "1 MiB"),
            (64 << 20, "64 MiB"),
            (5 << 40, "5 TiB"),
            (5 << 50, "5120 TiB"),
        ];
        for (bytes, text) in cases {
            assert_eq!(format_size(bytes), text);
        }
    }
}
