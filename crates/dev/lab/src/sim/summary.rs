//! Aggregates the results of many simulation runs, and formats them as text or JSON.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use raftwright_cli::errors::Problem;
use raftwright_cli::output::{Format, Printer, Table};
use raftwright_sim::hash::TraceHash;
use raftwright_sim::plan::EVENTS_MIN;
use raftwright_sim::{Probe, Reach, RunReport, Storage};
use serde_json::{Map, Value, json};

/// Totals over all runs of the simulator.
#[derive(Debug, Default)]
pub(super) struct SimulationSummary {
    pub(super) runs: u64,
    threads: usize,
    /// Elapsed wall-clock time.
    pub(super) took: Duration,
    /// CPU time of all threads.
    pub(super) cpu_time: Duration,
    events: u64,
    /// Number of runs with fewer than [`EVENTS_MIN`] events.
    small: u64,
    /// Lowest number of events in any run.
    least: Option<u64>,
    /// Simulated time in milliseconds.
    time: u64,
    committed: u64,
    acknowledged: u64,
    /// The slowest recovery: the milliseconds from the end of the faults until every member had
    /// accepted a write, and the seed of that run.
    slowest_recovery: Option<(u64, u64)>,
    schedules: BTreeMap<&'static str, u64>,
    /// Number of runs with more disk corruption than a cluster must survive.
    exceeded: u64,
    /// Number of runs with a wide-area network.
    wide: u64,
    /// Number of runs by the initial number of members.
    members: BTreeMap<usize, u64>,
    faults: BTreeMap<&'static str, u64>,
    probes: BTreeMap<&'static str, u64>,
    /// Trace hash of each run, by seed.
    hashes: BTreeMap<u64, u128>,
}

/// Number of consecutive seeds whose trace hashes are combined into one hash in the JSON output. If
/// two builds produce different runs, these hashes show which block of seeds differs.
const BLOCK: u64 = 50;

/// [`SimulationSummary::find_insufficient_work`] needs at least this many runs, because a handful
/// of runs may acknowledge few writes by chance.
const RUNS_TO_JUDGE: u64 = 20;

impl SimulationSummary {
    pub(super) fn new(threads: usize) -> Self {
        Self { threads, ..Self::default() }
    }

    /// Adds the report of a run that passed.
    pub(super) fn add(&mut self, seed: u64, report: &RunReport) {
        self.runs += 1;
        self.events += report.events;
        self.small += u64::from(report.events < EVENTS_MIN);
        self.least = Some(self.least.unwrap_or(u64::MAX).min(report.events));
        self.time += report.time;
        self.committed += report.committed as u64;
        self.acknowledged += report.acknowledged as u64;
        // On a tie, keep the lower seed, so that the result does not depend on the order in which
        // runs finish.
        let time = report.recovered_after;
        let is_slowest = match self.slowest_recovery {
            Some((worst, worst_seed)) => time > worst || (time == worst && seed < worst_seed),
            None => true,
        };
        if is_slowest {
            self.slowest_recovery = Some((time, seed));
        }
        let sums = [(&mut self.faults, &report.kinds), (&mut self.probes, &report.probes)];
        for (sum, counts) in sums {
            for (what, count) in counts {
                *sum.entry(what).or_default() += count;
            }
        }
        *self.schedules.entry(report.schedule.name()).or_default() += 1;
        self.exceeded += u64::from(report.storage == Storage::Exceeded);
        self.wide += u64::from(report.reach == Reach::Wide);
        *self.members.entry(report.members).or_default() += 1;
        self.hashes.insert(seed, report.hash);
    }

    /// Returns the names of the simulator's probes that no run reached.
    pub(super) fn missed_probes(&self) -> Vec<&'static str> {
        let names = Probe::ALL.iter().map(|probe| probe.name());
        names.filter(|name| !self.probes.contains_key(name)).collect()
    }

    pub(super) fn reached_probe_count(&self) -> usize {
        self.probes.len()
    }

    /// Returns an explanation if the runs acknowledged fewer than 5 writes on average, which is too
    /// few to be a useful test.
    pub(super) fn find_insufficient_work(&self) -> Option<String> {
        if self.runs < RUNS_TO_JUDGE || self.acknowledged >= 5 * self.runs {
            return None;
        }
        Some(format!("only {} writes were acknowledged in {} runs", self.acknowledged, self.runs))
    }

    /// Returns the ratio of simulated time to CPU time.
    fn simulated_time_ratio(&self) -> f64 {
        let real = self.cpu_time.as_secs_f64();
        if real > 0.0 { self.time as f64 / 1000.0 / real } else { 0.0 }
    }

    /// Returns a hash over the trace hashes of all runs, in seed order.
    fn combined_hash(&self) -> u128 {
        let mut digest = TraceHash::default();
        for (seed, hash) in &self.hashes {
            digest.number(*seed);
            digest.bytes(&hash.to_le_bytes());
        }
        digest.digest()
    }

    /// Returns the progress line for a terminal, which includes the three most frequent faults.
    pub(super) fn format_progress(&self) -> String {
        let mut faults = Vec::from_iter(&self.faults);
        faults.sort_by_key(|(what, count)| (Reverse(**count), **what));
        let most = faults.iter().take(3).map(|(what, count)| format!("{what} {count}"));
        let most = most.collect::<Vec<_>>().join(", ");
        format!(
            "{} runs, {} events, {:.1} simulated hours, {:.0} times real time; faults: {most}",
            self.runs,
            group_digits(self.events),
            self.time as f64 / 3.6e6,
            self.simulated_time_ratio(),
        )
    }

    /// Prints the summary, including the fault and probe counts if `probes` is set. The JSON
    /// formats also include the fields in `more`.
    pub(super) fn write(
        &self,
        probes: bool,
        more: Map<String, Value>,
        output: &Printer,
    ) -> Result<(), Problem> {
        if output.format.is_json() {
            let mut object = self.object(probes);
            for (name, value) in more {
                object[name] = value;
            }
            return output.write_line("", object);
        }
        output.write_text(&output.format.facts(&self.summary_rows(), 14))?;
        if probes {
            output.write_text(&self.fault_table(output.format))?;
            output.write_text(&self.probe_table(output.format))?;
        }
        Ok(())
    }

    fn summary_rows(&self) -> Vec<(&'static str, String)> {
        let first = self.hashes.keys().next().copied().unwrap_or_default();
        let last = self.hashes.keys().next_back().copied().unwrap_or_default();
        let seeds = match self.hashes.len() {
            0 => String::new(),
            1 => format!(" (seed {first})"),
            _ => format!(" (seeds {first} to {last})"),
        };
        let (minutes, reached) = (self.time as f64 / 60_000.0, self.reached_probe_count());
        let recovered = match self.slowest_recovery {
            Some((after, seed)) => format!("within {after} ms (slowest: seed {seed})"),
            None => "-".into(),
        };
        let (speed, exceeded) = (self.simulated_time_ratio(), self.exceeded);
        let faults: u64 = self.faults.values().sum();
        vec![
            ("runs", format!("{}{seeds}", self.runs)),
            ("events", self.describe_event_counts()),
            ("virtual time", format!("{minutes:.1} minutes, {speed:.0} times real time per core")),
            ("committed", format!("{} entries", self.committed)),
            ("acknowledged", format!("{} writes", self.acknowledged)),
            ("faults", format!("{faults} of {} kinds", self.faults.len())),
            (
                "corruption",
                format!("{exceeded} runs, with more disk corruption than a cluster must survive"),
            ),
            ("WAN", format!("{} runs, with longer election timeouts", self.wide)),
            ("recovered", recovered),
            ("probes", format!("{reached} of {} reached", reached + self.missed_probes().len())),
        ]
    }

    fn describe_event_counts(&self) -> String {
        let (least, small) = (self.least.unwrap_or_default(), self.small);
        let few = match small {
            0 => String::new(),
            _ => format!("; {small} runs have fewer than {EVENTS_MIN}"),
        };
        format!("{}, at least {least} in each run{few}", self.events)
    }

    fn fault_table(&self, format: Format) -> String {
        let mut table = Table::new(&["fault", "count"]);
        for (kind, count) in &self.faults {
            table.add_row(vec![(*kind).into(), count.to_string()]);
        }
        format_table(&table, format)
    }

    fn probe_table(&self, format: Format) -> String {
        let mut table = Table::new(&["probe", "count", "meaning"]);
        for (name, meaning) in Probe::ALL.map(|probe| (probe.name(), probe.meaning())) {
            let count = self.probes.get(name).copied().unwrap_or_default();
            table.add_row(vec![name.into(), count.to_string(), meaning.into()]);
        }
        format_table(&table, format)
    }

    fn object(&self, probes: bool) -> Value {
        let mut blocks: BTreeMap<u64, TraceHash> = BTreeMap::new();
        for (seed, hash) in &self.hashes {
            blocks.entry(seed / BLOCK * BLOCK).or_default().bytes(&hash.to_le_bytes());
        }
        let blocks: BTreeMap<String, String> = blocks
            .into_iter()
            .map(|(from, hash)| (from.to_string(), format!("{:032x}", hash.digest())))
            .collect();
        let mut object = json!({
            "runs": self.runs,
            "events": self.events,
            "events_least": self.least,
            "runs_small": self.small,
            "virtual_seconds": self.time as f64 / 1000.0,
            "seconds": self.took.as_secs_f64(),
            "processor_seconds": self.cpu_time.as_secs_f64(),
            "threads": self.threads,
            "speed": self.simulated_time_ratio(),
            "committed": self.committed,
            "acknowledged": self.acknowledged,
            "schedules": self.schedules,
            "storage_exceeded": self.exceeded,
            "network_wide": self.wide,
            "members": self.members,
            "troubles": self.faults,
            "healed_after_ms": self.slowest_recovery.map(|(after, _)| after),
            "healed_last": self.slowest_recovery.map(|(_, seed)| seed),
            "probes_reached": self.reached_probe_count(),
            "probes_missed": self.missed_probes(),
            "trace_hash": format!("{:032x}", self.combined_hash()),
            "trace_hashes": blocks,
        });
        if probes {
            object["probes"] = json!(self.probes);
        }
        object
    }
}

fn format_table(table: &Table, format: Format) -> String {
    if format == Format::Plain {
        table.format_plain()
    } else {
        "\n".to_owned() + &table.format_aligned()
    }
}

/// Returns the report of one simulated run as a JSON object.
pub(super) fn run_report_object(seed: u64, report: &RunReport) -> Value {
    json!({
        "seed": seed,
        "trace_hash": format!("{:032x}", report.hash),
        "events": report.events,
        "virtual_seconds": report.time as f64 / 1000.0,
        "committed": report.committed,
        "acknowledged": report.acknowledged,
        "schedule": report.schedule.name(),
        "storage": report.storage.name(),
        "network": report.reach.name(),
        "members": report.members,
        "troubles": report.kinds,
        "healed_after_ms": report.recovered_after,
    })
}

/// Formats `1234567` as `1,234,567`.
pub(super) fn group_digits(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::new();
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_readable() {
        let all = [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")];
        for (number, text) in all {
            assert_eq!(group_digits(number), text);
        }
    }

    #[test]
    fn the_order_in_which_runs_end_does_not_matter() {
        let report = |hash| RunReport { hash, recovered_after: 7, ..RunReport::default() };
        let (mut one, mut other) = (SimulationSummary::default(), SimulationSummary::default());
        one.add(1, &report(10));
        one.add(2, &report(20));
        other.add(2, &report(20));
        other.add(1, &report(10));
        assert_eq!(one.combined_hash(), other.combined_hash());
        assert_eq!(one.slowest_recovery, other.slowest_recovery);
        let mut third = SimulationSummary::default();
        third.add(1, &report(20));
        third.add(2, &report(10));
        assert_ne!(one.combined_hash(), third.combined_hash());
    }

    #[test]
    fn runs_with_too_few_acknowledged_writes_are_reported() {
        let mut summary = SimulationSummary::default();
        for seed in 0..RUNS_TO_JUDGE {
            assert_eq!(summary.find_insufficient_work(), None);
            summary.add(seed, &RunReport { acknowledged: 4, ..RunReport::default() });
        }
        assert!(summary.find_insufficient_work().is_some());
    }
}
