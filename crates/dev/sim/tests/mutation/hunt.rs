//! Runs the mutated simulator with one mutant active, and parses the result.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::copy;

/// The result of the search for one mutant.
#[derive(Clone, Debug)]
pub(crate) struct Hunt {
    /// The message of the checker that caught the mutant, if it was caught.
    pub(crate) caught: Option<String>,
    /// The number of simulator runs, including the last one.
    pub(crate) runs: u64,
    /// CPU time in seconds.
    pub(crate) seconds: f64,
    /// Violations that other checkers reported in earlier runs.
    pub(crate) others: Vec<String>,
}

/// Runs the simulator with the mutant `name` until `checker` reports a violation, for at most
/// `runs_max` runs.
pub(crate) fn hunt(hunter: &Path, name: &str, checker: &str, runs_max: u64) -> Hunt {
    let output = Command::new(hunter)
        .args([checker, &runs_max.to_string()])
        .env(copy::VARIABLE, name)
        .stderr(Stdio::inherit())
        .output()
        .expect("the hunter starts");
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines: Vec<&str> = text.lines().collect();
    let last = lines.pop().unwrap_or_default();
    let others = lines.into_iter().filter_map(|line| line.strip_prefix("other "));
    let others = others.map(|line| format!("seed {line}")).collect();
    verdict(last, others).unwrap_or_else(|| {
        panic!("the hunter of {name} ended with {}: {last}", output.status);
    })
}

/// Parses `caught SEED RUNS SECONDS VIOLATION` or `clean RUNS SECONDS`.
fn verdict(line: &str, others: Vec<String>) -> Option<Hunt> {
    let mut words = line.splitn(5, ' ');
    let caught = match words.next()? {
        "caught" => Some(words.next()?),
        "clean" => None,
        _ => return None,
    };
    let (runs, seconds) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
    let caught = caught.map(|seed| format!("seed {seed}: {}", words.next().unwrap_or_default()));
    Some(Hunt { caught, runs, seconds, others })
}
