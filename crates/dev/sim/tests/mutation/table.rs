//! Formats the results as a table with one row per mutant, and looks up checkers in
//! `docs/internals/mutation-tests.md`.

use std::fs;

use crate::copy::root;
use crate::hunt::Hunt;
use crate::mutants::Mutant;

const DOCUMENT: &str = "docs/internals/mutation-tests.md";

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
    let text = fs::read_to_string(root().join(DOCUMENT)).expect(DOCUMENT);
    let (_, after) = text.split_once("\n## Checkers\n").expect("the section on checkers");
    let firsts = after.lines().filter_map(|row| row.strip_prefix("| ")?.split(" |").next());
    firsts.flat_map(|names| names.split(", ")).any(|name| name == checker)
}

/// Returns the median number of runs needed to catch a mutant.
pub(crate) fn median_runs(hunts: &[Hunt]) -> u64 {
    let mut runs: Vec<u64> = hunts.iter().map(|hunt| hunt.runs).collect();
    runs.sort_unstable();
    runs.get(runs.len() / 2).copied().unwrap_or_default()
}
