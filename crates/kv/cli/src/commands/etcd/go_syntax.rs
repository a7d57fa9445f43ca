//! Parses numbers and durations in the notations that etcd accepts, which come from Go and YAML 1.1.

use std::time::Duration;

/// The units of Go's `time.ParseDuration`, in nanoseconds.
const UNITS: [(&str, f64); 8] = [
    ("ns", 1.0),
    ("us", 1e3),
    ("\u{b5}s", 1e3),
    ("\u{3bc}s", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3600e9),
];

/// Parses an integer such as `1000`, `1_000`, `0x3e8`, `01750` (octal) or `1e+03`. Helm prints large
/// numbers in the last form.
pub(super) fn integer<T: TryFrom<i128>>(text: &str) -> Result<T, String> {
    let plain = text.replace('_', "").to_ascii_lowercase();
    let digits = plain.strip_prefix(['+', '-']).unwrap_or(&plain);
    let (radix, rest) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ if digits.starts_with('0') => (8, digits),
        _ => (10, digits),
    };
    let magnitude = match (u64::from_str_radix(rest, radix), digits.parse::<f64>()) {
        (Ok(number), _) => Some(i128::from(number)),
        (_, Ok(number)) if number >= 0.0 && number.fract() == 0.0 => Some(number as i128),
        _ => None,
    };
    match magnitude.map(|it| T::try_from(if plain.starts_with('-') { -it } else { it })) {
        Some(Ok(number)) => Ok(number),
        _ => Err(format!("'{text}' is not a whole number in the allowed range")),
    }
}

/// Parses a duration. A number without a unit is in nanoseconds, as in etcd's YAML file. Returns
/// `None` unless it is positive, which selects the default.
pub(super) fn yaml_duration(text: &str) -> Result<Option<Duration>, String> {
    match integer::<i64>(text) {
        Ok(nanoseconds) => duration(&format!("{nanoseconds}ns")),
        Err(_) => duration(text),
    }
}

/// Parses a duration such as `90s`, `1.5m` or `1m30s`. Returns `None` unless it is positive.
pub(super) fn duration(text: &str) -> Result<Option<Duration>, String> {
    let invalid = || format!("'{text}' is not a duration such as 5s, 300ms or 1h30m");
    let is_digit = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    if rest == "0" {
        return Ok(None);
    }
    let mut nanoseconds = 0.0;
    loop {
        let (number, after) = rest.split_at(rest.find(|c| !is_digit(c)).ok_or_else(invalid)?);
        let (unit, after) = after.split_at(after.find(is_digit).unwrap_or(after.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?;
        nanoseconds += number.parse::<f64>().map_err(|_| invalid())? * factor;
        if after.is_empty() {
            let is_positive = nanoseconds >= 1.0 && !text.starts_with('-');
            return Ok(is_positive.then(|| Duration::from_nanos(nanoseconds as u64)));
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_have_many_notations() {
        for text in
            ["1000", "+1_000", "0x3E8", "01750", "0o1750", "0b1111101000", "1e+03", "1000.0"]
        {
            assert_eq!(integer::<u16>(text), Ok(1000), "{text}");
        }
        assert_eq!(integer::<i64>("-8.589934592e+09"), Ok(-(8 << 30)));
        for text in ["", "1.5", "-1", "65536", "inf", "0x", "1k", "--1"] {
            assert!(integer::<u16>(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_sums_of_numbers_with_units() {
        for text in ["90s", "1.5m", "30s1m", "+.5m1m", "90000000\u{b5}s"] {
            assert_eq!(duration(text), Ok(Some(Duration::from_secs(90))), "{text}");
        }
        for text in ["0", "0s", "-1h"] {
            assert_eq!(duration(text), Ok(None), "{text}");
        }
        for text in ["", "5", "s", "1d", "1m30", "1..5s"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
