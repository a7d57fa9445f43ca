//! Parses the times in the past to which a command goes back.
//!
//! A restore or a revert to the wrong hour destroys data, so a time that could mean two instants is
//! refused, and a time zone is never guessed.
//!
//! | text | its time zone |
//! |---|---|
//! | `10m ago` | none is needed |
//! | `2027-01-31T14:05:00Z`, `2027-01-31 15:05+01:00` | the offset |
//! | `2027-01-31 15:05[Europe/Berlin]` | the zone in brackets |
//! | `2027-01-31 15:05` | `TZ`, or else `/etc/localtime`, or else UTC |

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{env, fmt, io};

use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};

use crate::output::text::format_date;
use crate::values::duration;

const EXPECTED: &str = "must be a time since 1970, such as 2027-01-31T14:05:00Z, \
    '2027-01-31 15:05', '2027-01-31 15:05[Europe/Berlin]' or '10m ago'";

/// An instant in the past that the user has named.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PastTime {
    /// Milliseconds since the Unix epoch.
    pub(crate) ms: u64,
    /// Whether `text` is an age, which names a later instant each time it is parsed.
    pub(crate) is_age: bool,
    /// The time as the user typed it.
    pub(crate) text: String,
}

/// Formats the instant and its age, as in `2027-01-31T14:05:00.000Z (12m 3s ago)`.
impl fmt::Display for PastTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let now_ms = u64::try_from(Timestamp::now().as_millisecond()).unwrap_or(0);
        write!(f, "{} ({} ago)", format_date(self.ms), format_age(now_ms.saturating_sub(self.ms)))
    }
}

/// Parses a time in the past, in one of the forms that the module documentation lists.
pub(crate) fn parse_time(text: &str) -> Result<PastTime, String> {
    let local_zone = || local_zone(env::var_os("TZ").as_deref(), Path::new("/etc/localtime"));
    parse_at(text, Timestamp::now(), local_zone)
}

fn parse_at(
    text: &str,
    now: Timestamp,
    local_zone: impl FnOnce() -> Result<TimeZone, String>,
) -> Result<PastTime, String> {
    let age = text.strip_suffix(" ago");
    let time = match age {
        Some(age) => now.checked_sub(duration(age)?).map_err(|_| EXPECTED)?,
        None => parse_instant(text, local_zone)?,
    };
    if time > now {
        return Err(format!("{time} is in the future; check the time zone"));
    }
    let ms = time.as_millisecond().try_into().map_err(|_| EXPECTED)?;
    Ok(PastTime { ms, is_age: age.is_some(), text: text.into() })
}

fn parse_instant(
    text: &str,
    local_zone: impl FnOnce() -> Result<TimeZone, String>,
) -> Result<Timestamp, String> {
    let pieces = Pieces::parse(text).map_err(|_| EXPECTED)?;
    let clock = DateTime::from_parts(pieces.date(), pieces.time().unwrap_or(Time::midnight()));
    let zone = pieces.to_time_zone().or_else(|_| pieces.to_time_zone_with(&bundled_zones()));
    let zone = match zone {
        Ok(zone) if !zone.as_ref().is_some_and(TimeZone::is_unknown) => zone,
        _ => {
            return Err("the time zone in brackets is unknown; use a name such as \
                        [Europe/Berlin] or [UTC]"
                .into());
        }
    };
    let Some(offset) = pieces.to_numeric_offset() else {
        return instant_in(&zone.map_or_else(local_zone, Ok)?, clock);
    };

    check_offset_is_meant(text)?;
    let time = offset.to_timestamp(clock).map_err(|_| EXPECTED)?;
    if let Some(actual) = zone.map(|zone| zone.to_offset(time))
        && actual != offset
    {
        return Err(format!(
            "the offset {} contradicts the time zone in brackets, whose offset was {} at that \
             time; remove the offset or the zone",
            format_offset(offset),
            format_offset(actual)
        ));
    }
    Ok(time)
}

/// Returns the only instant at which the clocks of `zone` showed `clock`.
fn instant_in(zone: &TimeZone, clock: DateTime) -> Result<Timestamp, String> {
    let name = zone.iana_name().unwrap_or("the local time zone");
    let (what, before, after) = match zone.to_ambiguous_timestamp(clock).offset() {
        AmbiguousOffset::Unambiguous { offset } => {
            return offset.to_timestamp(clock).map_err(|_| EXPECTED.into());
        }
        AmbiguousOffset::Fold { before, after } => ("occurred twice", before, after),
        AmbiguousOffset::Gap { before, after } => ("was skipped", before, after),
    };
    Err(format!(
        "{clock} {what} in {name}, because the clocks were changed; add the offset from before \
         the change, {clock}{}, or from after it, {clock}{}",
        format_offset(before),
        format_offset(after)
    ))
}

/// Refuses an offset that is more likely a mistyped colon. ISO 8601 reads `14-05` as 14:00 at the
/// offset -05:00, and `14:05-10` as 14:05 at the offset -10:00.
fn check_offset_is_meant(text: &str) -> Result<(), String> {
    let Some((_date, rest)) = text.split_once([' ', 'T', 't']) else { return Ok(()) };
    let time = rest.split_once('[').map_or(rest, |(time, _zone)| time);
    let Some((clock, offset)) = time.split_once(['+', '-']) else { return Ok(()) };
    let digits = |part: &str| part.bytes().filter(u8::is_ascii_digit).count();
    if digits(clock) >= 6 || digits(clock) >= 4 && digits(offset) >= 4 {
        return Ok(());
    }
    Err(format!(
        "the end of {time} would be read as an offset from UTC; write a time with colons, as in \
         14:05, and an offset in full, as in 14:05-05:00"
    ))
}

/// Returns the zone that `tz`, the value of `TZ`, names. Without `TZ`, it is the machine's zone,
/// which is UTC if the file `localtime` does not exist.
fn local_zone(tz: Option<&OsStr>, localtime: &Path) -> Result<TimeZone, String> {
    const OR_OFFSET: &str = "or add an offset to the time, as in '2027-01-31 15:05+01:00'";
    let is_missing = |error: io::Error| error.kind() == io::ErrorKind::NotFound;
    if tz.is_none() && localtime.symlink_metadata().is_err_and(is_missing) {
        return Ok(TimeZone::UTC);
    }
    let value = tz.map(OsStr::as_bytes);
    let zone = TimeZone::try_system_with_tz_env(value)
        .or_else(|_| bundled_zones().try_system_with_tz_env(value));
    match (zone, tz) {
        (Ok(zone), _) if !zone.is_unknown() => Ok(zone),
        (_, Some(tz)) => Err(format!(
            "TZ={} is not a known time zone; set TZ to a name such as Europe/Berlin, {OR_OFFSET}",
            tz.display()
        )),
        (_, None) => Err(format!(
            "cannot read the time zone from {}; set TZ to a name such as Europe/Berlin, {OR_OFFSET}",
            localtime.display()
        )),
    }
}

/// Returns the zones in the binary. The machine's database comes first, because it may be newer.
fn bundled_zones() -> TimeZoneDatabase {
    TimeZoneDatabase::bundled()
}

/// Formats an offset with its minutes, as in `+01:00`.
fn format_offset(offset: Offset) -> String {
    let minutes = offset.seconds().unsigned_abs() / 60;
    let sign = if offset.is_negative() { '-' } else { '+' };
    format!("{sign}{:02}:{:02}", minutes / 60, minutes % 60)
}

/// Formats milliseconds in the two largest units, as in `12m 3s`.
fn format_age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..60 => format!("{seconds}s"),
        seconds @ 60..3600 => format!("{}m {}s", seconds / 60, seconds % 60),
        seconds @ 3600..86_400 => format!("{}h {}m", seconds / 3600, seconds / 60 % 60),
        seconds => format!("{}d {}h", seconds / 86_400, seconds / 3600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `text` on a machine without `/etc/localtime`, and formats the instant.
    fn parse(text: &str, tz: Option<&str>) -> Result<String, String> {
        let zone = || local_zone(tz.map(OsStr::new), Path::new("/no/such/localtime"));
        let time = parse_at(text, "2027-01-31T20:00:00Z".parse().unwrap(), zone)?;
        assert_eq!((&*time.text, time.is_age), (text, text.ends_with("ago")));
        Ok(format_date(time.ms))
    }

    #[test]
    fn every_form_names_the_same_instant_and_only_a_local_time_needs_tz() {
        for (text, tz) in [
            ("2027-01-31 14:05", None),
            ("2027-01-31 14:05", Some("")),
            ("2027-01-31 09:05", Some("America/New_York")),
            ("2027-01-31 15:05", Some(":Europe/Berlin")),
            ("2027-01-31 15:05", Some("CET-1CEST,M3.5.0,M10.5.0/3")),
            ("2027-01-31T14:05:00Z", Some("CEST")),
            ("2027-01-31 09:05-05:00", Some("CEST")),
            ("2027-01-31 09:05:00-05", Some("CEST")),
            ("2027-01-31 23:05[Asia/Tokyo]", Some("CEST")),
            ("2027-01-31 14:05[UTC]", Some("Asia/Tokyo")),
            ("2027-01-31 11:05[America/Argentina/Buenos_Aires]", None),
            ("2027-01-31 09:05-05:00[America/Port-au-Prince]", None),
            ("5h55m ago", Some("CEST")),
        ] {
            assert_eq!(parse(text, tz).as_deref(), Ok("2027-01-31T14:05:00.000Z"), "{text} {tz:?}");
        }
        let second = parse("2026-10-25T02:30:00+01:00[Europe/Berlin]", None);
        assert_eq!(second.as_deref(), Ok("2026-10-25T01:30:00.000Z"));
    }

    #[test]
    fn a_doubtful_time_is_refused_with_its_cause() {
        for (text, tz, cause) in [
            ("2027-01-31 14:05", "CEST", "TZ=CEST is not a known"),
            ("2027-01-31 14:05", "America/NewYork", "TZ=America/NewYork is not a known"),
            ("2027-01-31 14:05", "Etc/Unknown", "is not a known"),
            ("2027-01-31 14:05[Asia/Tokio]", "UTC", "in brackets is unknown"),
            ("2026-10-25 02:30", "Europe/Berlin", "occurred twice in Europe/Berlin"),
            ("2026-10-25 02:30[Europe/Berlin]", "UTC", "2026-10-25T02:30:00+02:00, or"),
            ("2026-03-29 02:30", "Europe/Berlin", "was skipped"),
            ("2027-01-31 14:05+01:00[Asia/Tokyo]", "UTC", "+01:00 contradicts"),
            ("2027-01-31 14:05Z[Asia/Tokyo]", "UTC", "whose offset was +09:00"),
            ("2027-01-31 14-05", "UTC", "14-05 would be read as an offset"),
            ("2027-01-31 04:05-10", "UTC", "would be read as an offset"),
            ("2027-01-31 15:05", "America/New_York", "in the future"),
            ("1969-12-31 14:05", "UTC", "must be a time since 1970"),
            ("yesterday", "CEST", "must be a time"),
        ] {
            let error = parse(text, Some(tz)).expect_err(text);
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn an_age_has_two_units() {
        let ages = [999, 723_000, 18_060_000, 180_000_000].map(format_age);
        assert_eq!(ages, ["0s", "12m 3s", "5h 1m", "2d 2h"]);
    }
}
