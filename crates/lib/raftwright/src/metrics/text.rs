//! Writes metrics in the Prometheus text format.
//!
//! The node maintains its own counters, so a metrics library would only be needed for this file.

use std::fmt::{self, Display, Formatter};

use super::{Family, Metrics, Sample, Value};

impl Display for Metrics {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for Family { name, help, kind, samples } in &self.families {
            writeln!(f, "# HELP {name} {help}\n# TYPE {name} {kind}")?;
            samples.iter().try_for_each(|sample| write_sample(f, name, sample))?;
        }
        Ok(())
    }
}

fn write_sample(f: &mut Formatter<'_>, name: &str, sample: &Sample) -> fmt::Result {
    let labels = braced(&sample.labels);
    match &sample.value {
        Value::Number(value) => writeln!(f, "{name}{labels} {}", number(*value)),
        Value::Histogram { buckets, sum, count } => {
            for (bound, count) in buckets {
                let bound = ("le".to_owned(), number(*bound));
                let labels = braced(sample.labels.iter().chain([&bound]));
                writeln!(f, "{name}_bucket{labels} {count}")?;
            }
            writeln!(f, "{name}_sum{labels} {}\n{name}_count{labels} {count}", number(*sum))
        }
    }
}

/// Formats labels as `{a="1",b="2"}`. Returns an empty string if there are none.
fn braced<'a>(labels: impl IntoIterator<Item = &'a (String, String)>) -> String {
    let escape = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
    let pairs: Vec<_> =
        labels.into_iter().map(|(name, value)| format!("{name}=\"{}\"", escape(value))).collect();
    if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) }
}

fn number(value: f64) -> String {
    if value == f64::INFINITY { "+Inf".into() } else { value.to_string() }
}
