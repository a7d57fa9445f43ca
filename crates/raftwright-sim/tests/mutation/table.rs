//! Generates and checks the table in `docs/internals/mutation-tests.md`, which has one row per
//! mutant. Its run counts and timings are from the last time that the table was generated.

use std::fs;
use std::path::PathBuf;

use crate::copy::root;
use crate::hunt::Hunt;
use crate::mutants::Mutant;

/// The environment variable that makes the test regenerate the table.
pub(crate) const UPDATE: &str = "UPDATE_GOLDENFILES";

/// The markers that enclose the table.
const BEGIN: &str = "<!-- written by the test: UPDATE_GOLDENFILES=1 cargo test -p raftwright-sim --test mutation -->";
const END: &str = "<!-- end -->";

fn document() -> PathBuf {
    root().join("docs/internals/mutation-tests.md")
}

/// Formats the table, including the search results.
pub(crate) fn rows(mutants: &[Mutant], hunts: &[Hunt]) -> String {
    let head = "| mutant | origin | caught by | runs | seconds |\n|---|---|---|---:|---:|\n";
    let mut text = head.to_owned();
    for (mutant, hunt) in mutants.iter().zip(hunts) {
        let found = match &hunt.caught {
            Some(_) => format!("{} | {:.1}", hunt.runs, hunt.seconds),
            None => format!("not in {} | {:.1}", hunt.runs, hunt.seconds),
        };
        text.push_str(&format!("{} {found} |\n", known(mutant)));
    }
    text
}

/// Formats the columns that do not depend on the search results.
fn known(mutant: &Mutant) -> String {
    let Mutant { name, what, escaped, caught_by, .. } = mutant;
    format!("| **{name}**: {what} | {escaped} | {caught_by} |")
}

/// Returns true if the document describes the checker. Some checkers share a row.
pub(crate) fn explains(checker: &str) -> bool {
    let text = fs::read_to_string(document()).expect("docs/internals/mutation-tests.md");
    let (_, after) = text.split_once(END).expect("the line where the table ends");
    let firsts = after.lines().filter_map(|row| row.strip_prefix("| ")?.split(" |").next());
    firsts.flat_map(|names| names.split(", ")).any(|name| name == checker)
}

/// Returns the median number of runs needed to catch a mutant.
pub(crate) fn median_runs(hunts: &[Hunt]) -> u64 {
    let mut runs: Vec<u64> = hunts.iter().map(|hunt| hunt.runs).collect();
    runs.sort_unstable();
    runs.get(runs.len() / 2).copied().unwrap_or_default()
}

/// Returns the text before the table, the table, and the text after it.
fn parts() -> [String; 3] {
    let text = fs::read_to_string(document()).expect("docs/internals/mutation-tests.md");
    let (before, rest) = text.split_once(BEGIN).expect("the line where the table begins");
    let (table, after) = rest.split_once(END).expect("the line where the table ends");
    [before, table, after].map(str::to_owned)
}

/// Writes the table with the results of these searches.
pub(crate) fn write(mutants: &[Mutant], hunts: &[Hunt]) {
    let [before, _, after] = parts();
    let most = hunts.iter().map(|hunt| hunt.runs).max().unwrap_or_default();
    let (count, median) = (hunts.len(), median_runs(hunts));
    let summary = format!(
        "{count} mutants, {count} caught: half of them within {median} runs, all within {most}."
    );
    let table = rows(mutants, hunts);
    let text = format!("{before}{BEGIN}\n\n{summary}\n\n{table}\n{END}{after}");
    fs::write(document(), text).expect("docs/internals/mutation-tests.md can be written");
}

/// Checks that the document has exactly one row for each mutant, with the right checker.
pub(crate) fn compare(mutants: &[Mutant]) {
    let [_, table, _] = parts();
    let written: Vec<&str> = table.lines().filter(|line| line.starts_with("| **")).collect();
    let same = written.len() == mutants.len()
        && written.iter().zip(mutants).all(|(row, mutant)| row.starts_with(&known(mutant)));
    assert!(
        same,
        "docs/internals/mutation-tests.md is outdated; run {UPDATE}=1 cargo test -p raftwright-sim --test mutation"
    );
}
