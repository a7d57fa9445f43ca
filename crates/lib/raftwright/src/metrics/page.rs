//! [`MetricsPage`], with which the node and the etcd-compatible server collect their metrics.

use raftwright_protocol::stats::{BUCKETS_US, Durations};

use super::{Family, Kind, Metrics, Sample, Value};

/// Collects metrics. Convert it with [`String::from`] to get the Prometheus text.
///
/// Use each metric name only once per page, and keep each help text to one line. By default, all
/// names get the prefix `raft_`.
///
/// A label set has the form `a="1",b="2"`, and may be empty. Its values must not contain commas.
#[derive(Debug)]
pub struct MetricsPage {
    metrics: Metrics,
    full_name: fn(&str) -> String,
}

impl Default for MetricsPage {
    fn default() -> Self {
        Self::with_names(|name| format!("raft_{name}"))
    }
}

impl From<MetricsPage> for Metrics {
    fn from(page: MetricsPage) -> Self {
        page.metrics
    }
}

impl From<MetricsPage> for String {
    fn from(page: MetricsPage) -> Self {
        page.metrics.to_string()
    }
}

impl MetricsPage {
    /// Returns an empty page that passes every metric name through `full_name`, for example to turn
    /// `term` into `shop_term`.
    #[must_use]
    pub fn with_names(full_name: fn(&str) -> String) -> Self {
        Self { metrics: Metrics::default(), full_name }
    }

    pub(super) fn add(
        &mut self,
        name: &str,
        kind: Kind,
        help: &str,
        samples: impl IntoIterator<Item = Sample>,
    ) {
        let (name, samples) = ((self.full_name)(name), samples.into_iter().collect());
        self.metrics.families.push(Family { name, help: help.into(), kind, samples });
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Measurement) {
        self.add(name, Kind::Gauge, help, [sample([], value)]);
    }

    /// Adds a gauge with one sample per label set.
    pub fn gauges(&mut self, name: &str, help: &str, all: impl IntoIterator<Item = (String, u64)>) {
        self.add(name, Kind::Gauge, help, all.into_iter().map(with_label_set));
    }

    /// Adds a counter.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Measurement) {
        self.add(name, Kind::Counter, help, [sample([], value)]);
    }

    /// Adds a counter with one sample per label set.
    pub fn counters(&mut self, name: &str, help: &str, all: impl Iterator<Item = (String, u64)>) {
        self.add(name, Kind::Counter, help, all.map(with_label_set));
    }

    /// Adds a histogram with one sample per label set.
    pub fn histograms(
        &mut self,
        name: &str,
        help: &str,
        all: impl IntoIterator<Item = (String, Durations)>,
    ) {
        self.add(name, Kind::Histogram, help, all.into_iter().map(with_label_set));
    }
}

pub(super) fn sample<'a>(
    labels: impl IntoIterator<Item = (&'a str, &'a str)>,
    value: impl Measurement,
) -> Sample {
    let labels = labels.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
    Sample { labels, value: value.value() }
}

fn with_label_set((labels, value): (String, impl Measurement)) -> Sample {
    let pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
    sample(pairs.map(|(name, quoted)| (name, quoted.trim_matches('"'))), value)
}

pub(super) fn micros_to_seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

/// A number or a distribution that can be the value of a sample.
pub trait Measurement {
    /// Converts the measurement.
    fn value(self) -> Value;
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Measurement for $number {
            fn value(self) -> Value {
                Value::Number(self as f64)
            }
        }
    )*};
}
numbers!(u8, u32, u64, usize, i64, f64);

impl Measurement for Durations {
    fn value(self) -> Value {
        let bounds = BUCKETS_US.into_iter().map(micros_to_seconds).chain([f64::INFINITY]);
        let mut count = 0;
        let cumulative = bounds.zip(self.buckets).map(|(bound, in_bucket)| {
            count += in_bucket;
            (bound, count)
        });
        let buckets = cumulative.collect();
        Value::Histogram { buckets, sum: micros_to_seconds(self.total_us), count }
    }
}
