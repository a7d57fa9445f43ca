//! Parsers for option values, such as durations, sizes and addresses.

use std::path::Path;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use jiff::{Span, SpanRelativeTo};
use raftwright_protocol::{Address, Consistency, MemberName, NodeId};
use raftwright_server::host::is_wildcard;

use crate::errors::Problem;

/// A comma-separated list of addresses in a single argument. The alias is needed because clap
/// treats a field declared as `Vec` as an option that takes several values.
pub type Addresses = Vec<Address>;

/// The longest accepted duration. It exceeds any useful timeout, and adding it to a timestamp
/// cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(366 * 86_400);

/// Parses a positive duration of at most one year, such as `5s`, `300ms`, `1m30s` or `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let days = SpanRelativeTo::days_are_24_hours();
    let parsed = text.parse::<Span>().and_then(|span| span.to_duration(days)).ok();
    match parsed.and_then(|signed| Duration::try_from(signed).ok()) {
        Some(duration) if duration > DURATION_MAX => Err("must be at most a year".into()),
        Some(duration) if !duration.is_zero() => Ok(duration),
        _ => Err("must be a duration above zero, such as 5s, 300ms or 1m30s".into()),
    }
}

/// The value of `--backup` that turns the backup off.
pub(crate) const BACKUP_OFF: &str = "off";

/// Returns the file that `--backup-key` names. The value `none` means that there is no key.
pub(crate) fn backup_key_file(value: Option<&Path>) -> Option<&Path> {
    value.filter(|value| value.as_os_str() != "none")
}

/// Parses an interval between 0.1 seconds and one day: either a number of seconds, such as `2` or
/// `0.5`, or a duration with a unit.
pub fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = match text.parse::<f64>() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?,
        Err(_) => duration(text)?,
    };
    if (Duration::from_millis(100)..=Duration::from_secs(86_400)).contains(&interval) {
        Ok(interval)
    } else {
        Err("must be between 0.1 seconds and a day".into())
    }
}

/// Parses an election timeout between 50 ms and 60 s. With a shorter timeout, normal scheduling
/// delays would look like a leader failure.
pub fn election_timeout(text: &str) -> Result<Duration, String> {
    let timeout = duration(text)?;
    if (Duration::from_millis(50)..=Duration::from_secs(60)).contains(&timeout) {
        Ok(timeout)
    } else {
        Err("must be between 50ms and 60s, and the same on all members".into())
    }
}

/// Parses a positive number of bytes, such as `4096`, `64KiB`, `256MiB`, `1GiB` or `1TiB`.
pub fn parse_byte_size(text: &str) -> Result<u64, String> {
    let at = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(at);
    let factor = match unit.trim() {
        "" | "B" => Some(1),
        "KiB" => Some(1 << 10),
        "MiB" => Some(1 << 20),
        "GiB" => Some(1 << 30),
        "TiB" => Some(1 << 40),
        _ => None,
    };
    let number = number.parse::<u64>().ok().filter(|number| *number > 0);
    number
        .zip(factor)
        .and_then(|(number, factor)| number.checked_mul(factor))
        .ok_or_else(|| "must be a size such as 4096, 64KiB, 256MiB, 1GiB or 1TiB".into())
}

/// Parses a single address or URL.
pub fn address(text: &str) -> Result<Address, String> {
    Address::parse_or_url(text).map_err(|error| error.to_string())
}

/// Parses a comma-separated list of addresses, ignoring spaces around them. The list must not be
/// empty or contain duplicates.
pub fn addresses(text: &str) -> Result<Vec<Address>, String> {
    let mut list = Vec::new();
    for part in text.split(',') {
        let parsed = address(part)?;
        if list.contains(&parsed) {
            return Err(format!("{parsed} is listed twice"));
        }
        list.push(parsed);
    }
    Ok(list)
}

/// Parses a URL that has a scheme, a host and a port, and nothing else.
pub(crate) fn parse_client_url(text: &str) -> Result<String, String> {
    let rest = text.strip_prefix("http://").or_else(|| text.strip_prefix("https://"));
    match rest.map(str::parse::<Address>) {
        Some(Ok(address)) if address.host().is_some_and(is_wildcard) => {
            Err("clients cannot connect to a wildcard address; use this machine's host name".into())
        }
        Some(Ok(address)) if !address.is_hostless() => Ok(text.to_owned()),
        _ => Err("expected http://HOST:PORT or https://HOST:PORT".into()),
    }
}

/// Parses a member name. Commas and equals signs are not allowed, because etcd clients build lists
/// such as `a=URL,b=URL`.
pub(crate) fn parse_member_name(text: &str) -> Result<String, String> {
    let is_allowed = |c: char| !c.is_control() && c != ',' && c != '=';
    if (1..=255).contains(&text.len()) && text.chars().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err("must have 1 to 255 bytes, without control characters, commas or '='".into())
    }
}

/// Joins addresses with commas, as in `:9990,:9991`.
pub fn join_addresses(addresses: &[Address]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Parses the value of a boolean environment variable: `1`, `true`, `yes`, `0`, `false` or `no`.
pub fn parse_boolean_variable(text: &str) -> Result<bool, String> {
    match text {
        "1" | "true" | "yes" => Ok(true),
        "0" | "false" | "no" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

/// Parses a member's address or ID, as in `:9993` or `n3`.
pub fn parse_member(text: &str) -> Result<MemberName, Problem> {
    if let Some(id) = text.strip_prefix('n').and_then(|digits| digits.parse().ok()) {
        return Ok(MemberName::Id(NodeId(id)));
    }
    let parsed = address(text).map(|address| MemberName::Address(address.to_string()));
    parsed.map_err(|why| Problem::usage(format!("{why}; a member ID looks like n3")))
}

/// Wraps a parser so that its error messages start with the argument's name.
pub(crate) fn named<T>(
    name: &'static str,
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<T, Problem> + Clone {
    move |text| parse(text).map_err(|why| Problem::usage(format!("{name}: {why}")))
}

/// Returns the parser for a read consistency level: `linearizable` or `local`.
pub(crate) fn consistency_parser() -> impl TypedValueParser<Value = Consistency> {
    PossibleValuesParser::new(["linearizable", "local"]).map(|name| match name.as_str() {
        "local" => Consistency::Local,
        _ => Consistency::Linearizable,
    })
}
