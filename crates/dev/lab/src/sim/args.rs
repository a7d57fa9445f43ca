//! The command line of `raft sim`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use raftwright_cli::values::duration;
use raftwright_sim::plan::parse_fault_numbers;
use raftwright_sim::{Reach, Schedule, Storage};

#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct SimArgs {
    /// Run only this seed; the same seed always produces the same run
    #[arg(long, value_name = "N", conflicts_with_all = ["seeds", "minutes"],
          value_parser = clap::value_parser!(u64).range(..u64::MAX))]
    pub(crate) seed: Option<u64>,
    /// Range of seeds to run: A..B, or A.. together with --minutes [default: 0..100]
    #[arg(long, value_name = "A..B", value_parser = parse_seed_range)]
    pub(crate) seeds: Option<Seeds>,
    /// Run new seeds for this many minutes
    #[arg(long, value_name = "M", value_parser = parse_minutes)]
    pub(crate) minutes: Option<Duration>,
    /// Also write a continuous backup to a faulty backup target, and verify every restore point
    #[arg(long)]
    pub(crate) backup: bool,
    /// Fault schedule, which selects the faults to inject [default: chosen by the seed]
    #[arg(long, value_name = "NAME", value_parser = one_of(&Schedule::ALL, Schedule::name))]
    pub(crate) schedule: Option<Schedule>,
    /// Number of initial members, 1 to 7 [default: chosen by the seed]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) members: Option<u8>,
    /// Amount of disk corruption: what a cluster must survive (tolerated), or more (exceeded)
    /// [default: chosen by the seed]
    #[arg(long, value_name = "WHAT", value_parser = one_of(&Storage::ALL, Storage::name))]
    pub(crate) storage: Option<Storage>,
    /// Network latency, with a matching election timeout [default: chosen by the seed]
    #[arg(long, value_name = "WHAT", value_parser = one_of(&Reach::ALL, Reach::name))]
    pub(crate) network: Option<Reach>,
    /// How long faults are injected, in virtual time [default: chosen by the seed]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub(crate) length: Option<Duration>,
    /// Stop injecting faults soon after 1,500 events, to get many short runs
    #[arg(long, conflicts_with = "length")]
    pub(crate) short: bool,
    /// With --seed: numbers of the faults to skip, for example 3,5,9-12
    #[arg(long, value_name = "NUMBERS", requires = "seed", value_parser = parse_fault_numbers)]
    pub(crate) without: Option<BTreeSet<u32>>,
    /// Number of concurrent runs [default: one per CPU core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(crate) threads: Option<u16>,
    /// With --seed: show all events
    #[arg(long, requires = "seed")]
    pub(crate) trace: bool,
    /// With --seed: describe the important events in sentences, each with the Raft rule that caused
    /// it
    #[arg(long, requires = "seed")]
    pub(crate) story: bool,
    /// With --seed: print the sequence diagram as text
    #[arg(long, requires = "seed")]
    pub(crate) diagram: bool,
    /// With --seed: hide events before this virtual time, for example 4010 (milliseconds) or 4s
    #[arg(long, value_name = "TIME", requires = "seed", value_parser = parse_virtual_time)]
    pub(crate) from: Option<u64>,
    /// With --seed: hide events after this virtual time
    #[arg(long, value_name = "TIME", requires = "seed", value_parser = parse_virtual_time)]
    pub(crate) to: Option<u64>,
    /// With --seed, or after a failure: print the sequence diagram in Mermaid format
    #[arg(long)]
    pub(crate) mermaid: bool,
    /// Show how often each kind of fault was injected and each probe (a rare situation) was reached
    #[arg(long)]
    pub(crate) probes: bool,
    /// Fail if fewer than N probes were reached
    #[arg(long, value_name = "N", conflicts_with_all = ["trace", "story", "diagram"])]
    pub(crate) probes_min: Option<usize>,
    /// Fail if any probe was not reached
    #[arg(long, conflicts_with_all = ["probes_min", "trace", "story", "diagram"])]
    pub(crate) probes_all: bool,
}

/// A range of seeds. `to` is exclusive, and `None` means that the range is unbounded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Seeds {
    pub(crate) from: u64,
    pub(crate) to: Option<u64>,
}

/// Returns a parser that accepts the `name` of any value in `all`.
fn one_of<T: Copy + Send + Sync>(
    all: &'static [T],
    name: fn(T) -> &'static str,
) -> impl TypedValueParser<Value = T> {
    let find =
        move |text: String| all.iter().copied().find(|it| name(*it) == text).ok_or("unknown");
    PossibleValuesParser::new(all.iter().copied().map(name)).try_map(find)
}

/// Parses a range of seeds, as in `0..100` or `1000..`.
fn parse_seed_range(text: &str) -> Result<Seeds, String> {
    let wrong = || "must be a range such as 0..100, or 1000.. with --minutes".to_owned();
    let (from, to) = text.split_once("..").ok_or_else(wrong)?;
    let number = |text: &str| text.trim().parse::<u64>().map_err(|_| wrong());
    let to = if to.trim().is_empty() { None } else { Some(number(to)?) };
    let seeds = Seeds { from: number(from)?, to };
    if seeds.to.is_some_and(|to| to <= seeds.from) {
        return Err("the range is empty; its end is exclusive and must be above its start".into());
    }
    Ok(seeds)
}

/// Parses a number of minutes, as in `5` or `0.5`.
fn parse_minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse().ok().filter(|minutes| (0.01..=100_000.0).contains(minutes));
    let minutes: f64 = minutes.ok_or("must be between 0.01 and 100000 minutes")?;
    Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())
}

/// Parses a virtual time in milliseconds, as in `4010` or `4s`.
fn parse_virtual_time(text: &str) -> Result<u64, String> {
    let with_unit = || duration(text).map(|time| time.as_millis() as u64);
    text.parse()
        .or_else(|_| with_unit())
        .map_err(|_| "must be a time such as 4010 (milliseconds) or 4s".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_ranges_are_parsed() {
        assert_eq!(parse_seed_range("3..7"), Ok(Seeds { from: 3, to: Some(7) }));
        assert_eq!(parse_seed_range("1000.."), Ok(Seeds { from: 1000, to: None }));
        for wrong in ["", "7", "7..3", "7..7", "..7", "a..b"] {
            assert!(parse_seed_range(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn minutes_are_parsed() {
        assert_eq!(parse_minutes("0.5"), Ok(Duration::from_secs(30)));
        for wrong in ["", "0", "-1", "inf", "NaN", "5m"] {
            assert!(parse_minutes(wrong).is_err(), "{wrong}");
        }
    }
}
