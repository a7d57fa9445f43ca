//! Formats the results of `raft bench` as text or JSON.

use std::fmt::Write;
use std::time::Duration;

use clap::ValueEnum;
use raftwright_cli::errors::Problem;
use raftwright_cli::output::Printer;
use raftwright_protocol::Consistency;
use serde_json::{Map, Value, json};

use super::cost::{self, ServerCost};
use super::load::connection_count;
use super::load_args::{BenchWorkload, Load};
use super::plot::{self, format_micros};
use super::tally::Summary;

/// Results of a benchmark: latencies, throughput, and the resources that the servers used.
pub(super) struct BenchReport {
    pub(super) load: Load,
    /// Address of the member that was the leader when the benchmark started.
    pub(super) leader: String,
    pub(super) summary: Summary,
    /// CPU time that this process used during the measurement.
    pub(super) cpu_time: Duration,
    pub(super) costs: Vec<ServerCost>,
}

const QUANTILES: [(&str, f64); 4] = [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999)];

impl BenchReport {
    pub(super) fn write(&self, output: &Printer) -> Result<(), Problem> {
        output.write_line(self.text().trim_end(), self.object())
    }

    fn operations_per_second(&self) -> f64 {
        self.summary.done as f64 / self.summary.over.as_secs_f64().max(1e-9)
    }

    fn text(&self) -> String {
        let (load, summary) = (&self.load, &self.summary);
        let mut text = String::new();
        let (over, warm_up) = (summary.over.as_secs_f64(), load.warm_up.as_secs_f64());
        let (done, rate) = (summary.done, self.operations_per_second());
        let megabytes = rate * f64::from(load.value_size) / 1e6;
        let rows = [
            ("load", describe_load(load)),
            ("server", if load.spread { "all members".into() } else { self.leader.clone() }),
            ("measured", format!("{over:.1} s after {warm_up:.1} s of warm-up")),
            ("throughput", format!("{rate:.0} ops/s, {megabytes:.1} MB/s, {done} operations")),
            ("latency", self.describe_latencies()),
            ("CPU time", self.describe_processor_time()),
            ("failures", describe_failures(summary)),
        ];
        for (name, value) in rows {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{name:<11} {value}");
        }
        let bars = plot::draw_latency_histogram(&summary.latency);
        if !bars.is_empty() {
            let _ = write!(text, "\n{bars}");
        }
        if !self.costs.is_empty() {
            let each = if load.work.gets() { "operation" } else { "entry" };
            let _ =
                write!(text, "\nper {each}:\n{}", cost::cost_table(&self.costs).format_aligned());
        }
        text
    }

    fn describe_processor_time(&self) -> String {
        let servers: f64 = self.costs.iter().map(ServerCost::processor_us).sum();
        let own = self.cpu_time.as_micros() as f64 / self.summary.done.max(1) as f64;
        if self.costs.is_empty() {
            format!("{own:.1} us per operation in this client")
        } else {
            format!("{servers:.1} us per operation in all servers, {own:.1} us in this client")
        }
    }

    fn describe_latencies(&self) -> String {
        let latency = &self.summary.latency;
        let each = |(name, quantile): &(&str, f64)| {
            format!("{name} {}", format_micros(latency.value_at_quantile(*quantile)))
        };
        let all: Vec<_> = QUANTILES.iter().map(each).collect();
        format!("{}  max {}", all.join("  "), format_micros(latency.max()))
    }

    fn object(&self) -> Value {
        let (load, summary) = (&self.load, &self.summary);
        let latency = &summary.latency;
        let key = |name: &str| name.replace('.', "");
        let mut latencies: Map<_, _> = (QUANTILES.iter())
            .map(|(name, at)| (key(name), latency.value_at_quantile(*at).into()))
            .collect();
        latencies.insert("max".into(), latency.max().into());
        json!({
            "work": option_name(load.work),
            "keys": load.keys,
            "gets": load.gets,
            "consistency": match load.consistency {
                Consistency::Linearizable => "linearizable",
                Consistency::Local => "local",
            },
            "clients": load.clients,
            "connections": connection_count(load),
            "in_flight": load.in_flight,
            "rate": load.rate,
            "value_size": load.value_size,
            "spread": load.spread,
            "leader": self.leader,
            "seconds": summary.over.as_secs_f64(),
            "operations": summary.done,
            "per_second": self.operations_per_second(),
            "latency_us": latencies,
            "load_processor_us": self.cpu_time.as_micros() as u64,
            "refused": summary.refused,
            "not_sent": summary.unsent,
            "unknown": summary.unknown,
            "not_begun": summary.late,
            "first_failure": summary.first_failure,
            "servers": self.costs,
        })
    }
}

fn describe_load(load: &Load) -> String {
    let pace = match load.rate {
        None => "no rate limit".to_owned(),
        Some(rate) => format!("fixed rate of {rate} requests/s"),
    };
    let what = match load.work {
        BenchWorkload::Append => "messages".to_owned(),
        BenchWorkload::Put | BenchWorkload::Get => format!("values, {} keys", load.keys),
        BenchWorkload::Mixed => format!("values, {} keys, {} % gets", load.keys, load.gets),
    };
    format!(
        "{}: {} clients on {} connections, {} in flight each, {}-byte {what}, {pace}",
        option_name(load.work),
        load.clients,
        connection_count(load),
        load.in_flight,
        load.value_size
    )
}

fn option_name(value: impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn describe_failures(summary: &Summary) -> String {
    let counts = [
        (summary.refused, "rejected"),
        (summary.unsent, "not sent"),
        (summary.unknown, "with unknown outcome"),
        (summary.late, "not sent in time, so the latencies are lower bounds"),
    ];
    let parts: Vec<_> = counts
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    let mut text = if parts.is_empty() { "none".into() } else { parts.join(", ") };
    if let Some(first) = &summary.first_failure {
        text += &format!(" (first error: {first})");
    }
    text
}
