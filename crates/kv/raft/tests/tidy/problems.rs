//! Generates the manual's table of health problems from the table in the code.

use std::fs;

use raftwright_protocol::ProblemKind;
use raftwright_protocol::report::kinds::Readiness;

const GUIDE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/operate/troubleshooting.md");
const HEAD: &str = "| `health` | Unready | What to do |\n|---|---|---|\n";

/// Returns the rows of the table. Problems with the same treatment share one.
fn rows() -> String {
    let mut rows: Vec<(Vec<String>, String)> = Vec::new();
    for row in
        ProblemKind::ALL.iter().map(|kind| kind.row()).filter(|row| !row.summaries.is_empty())
    {
        let unready = match row.readiness {
            Readiness::Ready => "",
            Readiness::Unready | Readiness::OutOfService => "yes",
            Readiness::OutIfHung => "after 5 s",
            Readiness::OutIfLeaderless => "without a leader",
        };
        let (first, rest) = row.advice.split_at(1);
        let link =
            if row.link.is_empty() { String::new() } else { format!(" [Details]({})", row.link) };
        let treatment = format!("{unready} | {}{rest}.{link}", first.to_uppercase());
        let names = row.summaries.split(", ").map(|name| format!("`{name}`"));
        match rows.iter_mut().find(|(_, known)| *known == treatment) {
            Some((known, _)) => known.extend(names),
            None => rows.push((names.collect(), treatment)),
        }
    }
    rows.sort();
    rows.iter()
        .map(|(names, treatment)| format!("| {} | {treatment} |\n", names.join(", ")))
        .collect()
}

#[test]
fn the_manual_lists_every_kind_of_problem() {
    let guide = fs::read_to_string(GUIDE).unwrap();
    let (before, rest) = guide.split_once(HEAD).unwrap();
    let after: String =
        rest.split_inclusive('\n').skip_while(|line| line.starts_with('|')).collect();
    let expected = format!("{before}{HEAD}{}{after}", rows());
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        return fs::write(GUIDE, expected).unwrap();
    }
    assert!(guide == expected, "the table is outdated; run this test with UPDATE_GOLDENFILES=1");
}
