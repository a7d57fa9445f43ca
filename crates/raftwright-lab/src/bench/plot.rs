//! Draws the latency histogram of `raft bench` as a text bar chart.

use std::fmt::Write;

use hdrhistogram::Histogram;

/// Upper bound of each bucket as a percentage of its lower bound, so buckets grow exponentially.
const STEP: u64 = 150;
/// Length of the longest bar, in characters.
const WIDTH: f64 = 40.0;
/// The last character of a bar, indexed by its width in eighths of a character.
const EIGHTHS: [&str; 8] = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"];

/// Formats a duration in microseconds as milliseconds or seconds, such as `0.42 ms`.
pub(super) fn format_micros(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{:.2} ms", micros as f64 / 1e3),
        10_000..1_000_000 => format!("{:.1} ms", micros as f64 / 1e3),
        _ => format!("{:.2} s", micros as f64 / 1e6),
    }
}

/// Draws the latency histogram with one line per bucket. Returns an empty string if nothing was
/// measured.
///
/// The slowest 0.1% of the requests are omitted, because the report's percentiles cover them.
pub(super) fn draw_latency_histogram(latency: &Histogram<u64>) -> String {
    let (mut from, last) = (latency.min().max(1), latency.value_at_quantile(0.999));
    let mut ranges = Vec::new();
    while !latency.is_empty() && from <= last {
        let to = (from * STEP / 100).max(from + 1);
        ranges.push((from, to, latency.count_between(from, to - 1) as f64));
        from = to;
    }
    let most = ranges.iter().map(|(.., count)| *count).fold(1.0, f64::max);
    let mut text = String::new();
    for (from, to, count) in ranges {
        let share = 100.0 * count / latency.len() as f64;
        let label = format!("{} to {}", format_micros(from), format_micros(to));
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{label:<23} {share:>5.1} % {}", draw_bar(count / most * WIDTH));
    }
    text
}

fn draw_bar(width: f64) -> String {
    let eighths = (width * 8.0).round() as usize;
    let end = EIGHTHS.get(eighths % 8).copied().unwrap_or_default();
    "█".repeat(eighths / 8) + end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_readable() {
        assert_eq!([421, 12_345, 2_500_000].map(format_micros), ["0.42 ms", "12.3 ms", "2.50 s"]);
    }

    #[test]
    fn bars_are_as_long_as_their_share() {
        let mut latency = Histogram::<u64>::new(3).expect("3 digits");
        assert_eq!(draw_latency_histogram(&latency), "");
        for (micros, count) in [(100, 30), (160, 60), (400, 10)] {
            latency.record_n(micros, count).expect("in range");
        }
        let text = draw_latency_histogram(&latency);
        let shares: Vec<_> = text.lines().map(|line| &line[24..31]).collect();
        assert_eq!(shares, [" 30.0 %", " 60.0 %", "  0.0 %", " 10.0 %"], "{text}");
        let widths: Vec<_> = text.lines().map(|line| line.matches('█').count()).collect();
        assert_eq!(widths, [20, 40, 0, 6], "{text}");
        assert!(text.starts_with("0.10 ms to 0.15 ms"), "{text}");
    }
}
