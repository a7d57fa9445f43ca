//! A node's metrics as values, for a process that has several nodes or its own metrics registry.
//!
//! Prometheus rejects a page that describes a metric twice, so the texts of
//! [`Node::metrics`](crate::Node::metrics) cannot be concatenated. Give each node a label instead,
//! and merge their samples:
//!
//! ```
//! use raftwright::metrics::Metrics;
//! use raftwright::{Node, State};
//!
//! async fn page<S: State>(shards: &[Node<S>]) -> Result<String, Box<dyn std::error::Error>> {
//!     let mut page = Metrics::default();
//!     for (shard, node) in shards.iter().enumerate() {
//!         page = page.merge(node.metric_samples().await?.with_label("shard", shard)?)?;
//!     }
//!     Ok(page.to_string())
//! }
//! ```
//!
//! To feed a registry, iterate over [`Metrics::families`].

mod node;
pub(crate) mod page;
mod text;

use std::fmt::Display;

/// The HTTP content type of [`Node::metrics`](crate::Node::metrics), the Prometheus text format.
pub const METRICS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The metrics of one or more nodes. `Display` writes them in the Prometheus text format.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    families: Vec<Family>,
}

/// A metric and its samples.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Family {
    /// The full name, such as `raft_term`. The name of a counter ends with `_total`.
    pub name: String,
    /// A description in one line.
    pub help: String,
    /// The type of the metric.
    pub kind: Kind,
    /// One sample for each set of labels. There may be none, for example if a node has no peers.
    pub samples: Vec<Sample>,
}

/// The type of a metric. `Display` writes the name that Prometheus uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Kind {
    /// A number that only increases, except at a restart.
    #[display("counter")]
    Counter,
    /// A number that can increase and decrease.
    #[display("gauge")]
    Gauge,
    /// A distribution. Its samples have a [`Value::Histogram`].
    #[display("histogram")]
    Histogram,
    /// Quantiles. Each sample is a number with the label `quantile`.
    #[display("summary")]
    Summary,
}

/// The current value of one time series.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Sample {
    /// The names and values of the labels. The values are not escaped.
    pub labels: Vec<(String, String)>,
    /// The value.
    pub value: Value,
}

/// The value of a [`Sample`].
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// The value of a counter, a gauge or a quantile. It is NaN if it is unknown.
    Number(f64),
    /// The value of a histogram.
    Histogram {
        /// The upper bound of each bucket, and the number of observations up to that bound. The
        /// counts are cumulative, and the last bound is infinite.
        buckets: Vec<(f64, u64)>,
        /// The sum of all observations.
        sum: f64,
        /// The number of observations.
        count: u64,
    },
}

/// The reason why labeling or merging metrics would give a page that Prometheus rejects.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MetricsError {
    /// Prometheus does not allow this label name.
    #[error(
        "invalid label name {0:?}; use ASCII letters, digits and underscores, and start with \
         neither a digit nor two underscores"
    )]
    InvalidLabel(String),
    /// The library uses this label name, or it was added before.
    #[error("the label {0:?} is already in use; choose another name")]
    LabelInUse(String),
    /// Two samples of this metric have the same labels.
    #[error(
        "two samples of {0} have the same labels; call `with_label` with a different value for \
         each node before merging"
    )]
    DuplicateSample(String),
}

impl Metrics {
    /// Returns the metrics. Each name occurs once.
    #[must_use]
    pub fn families(&self) -> &[Family] {
        &self.families
    }

    /// Adds a label to every sample. The value can be any text.
    ///
    /// # Errors
    /// Fails if `name` is not a valid label name, was added before, or is one of the library's:
    /// `address`, `cluster_id`, `kind`, `le`, `member`, `quantile`, `severity`, `To`, `version` and
    /// `what`.
    pub fn with_label(mut self, name: &str, value: impl Display) -> Result<Self, MetricsError> {
        let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
            && !name.starts_with("__")
            && name.chars().all(|it| it.is_ascii_alphanumeric() || it == '_');
        if !is_valid {
            return Err(MetricsError::InvalidLabel(name.into()));
        }
        if node::LABELS.contains(&name) {
            return Err(MetricsError::LabelInUse(name.into()));
        }
        let label = (name.to_owned(), value.to_string());
        for sample in self.families.iter_mut().flat_map(|family| &mut family.samples) {
            if sample.labels.iter().any(|(other, _)| other == name) {
                return Err(MetricsError::LabelInUse(name.into()));
            }
            sample.labels.push(label.clone());
        }
        Ok(self)
    }

    /// Adds the samples of another node.
    ///
    /// # Errors
    /// Fails unless a [label](Self::with_label) distinguishes the nodes.
    pub fn merge(mut self, other: Self) -> Result<Self, MetricsError> {
        for family in other.families {
            let Some(own) = self.families.iter_mut().find(|own| own.name == family.name) else {
                self.families.push(family);
                continue;
            };
            if family.samples.iter().any(|new| own.samples.iter().any(|it| it.has_labels_of(new))) {
                return Err(MetricsError::DuplicateSample(family.name));
            }
            own.samples.extend(family.samples);
        }
        Ok(self)
    }
}

impl Sample {
    /// Returns whether both samples have the same labels, in any order.
    fn has_labels_of(&self, other: &Self) -> bool {
        self.labels.len() == other.labels.len()
            && self.labels.iter().all(|label| other.labels.contains(label))
    }
}
