//! Rules that search for forbidden words: markers of unfinished work, sleeps in tests, and
//! machine-specific paths.

use std::path::Path;

use crate::source;
use crate::tree::{Finding, Tree, has_extension};

/// Files whose tests may sleep, with the reason.
const SLEEPERS: &[(&str, &str)] = &[
    ("crates/dev/testkit/e2e/leases.rs", "its clients renew their leases at intervals"),
    ("crates/dev/testkit/e2e/poll.rs", "it limits how often a condition is polled"),
    ("crates/lib/raftwright/examples/lock.rs", "it renews its lease at intervals"),
    ("crates/lib/raftwright/examples/worker.rs", "it pauses after an error"),
    ("crates/lib/log/examples/floor.rs", "it measures for a given time"),
    ("crates/kv/raft/tests/e2e/client_urls.rs", "its proxy imitates a slow connection"),
    ("crates/kv/raft/tests/system/faults/lab.rs", "its proxy imitates a slow link"),
    ("crates/kv/raft/tests/system/faults/surfaces.rs", "it measures scheduling delays"),
    (
        "crates/lib/raftwright/src/net/connection.rs",
        "it tests the order of events after a deadline",
    ),
];

/// Checks that there are no markers of unfinished work, and no ignored tests or examples.
pub(crate) fn nothing_is_left_for_later(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut report = |path: &str, line: usize, what: String| {
        findings.push(Finding {
            path: path.to_owned(),
            line,
            what,
            why: "everything in the project must work",
            remedy: "finish it or remove it".to_owned(),
        });
    };
    for (path, text) in tree.files_but_tidy() {
        for (number, line) in text.lines().enumerate() {
            let marks = ["TODO", "FIXME", "XXX"];
            if let Some(mark) = marks.iter().find(|mark| has_word(line, mark)) {
                report(path, number + 1, format!("a mark of unfinished work: `{mark}`"));
            }
            let fence = line.trim_start_matches(['/', '!', ' ']);
            if has_extension(path, "rs") && fence.starts_with("```") && has_word(fence, "ignore") {
                report(path, number + 1, "an ignored example".to_owned());
            }
        }
    }
    for file in tree.rust() {
        for pair in source::tokens(&file.tests).windows(2) {
            if pair[0].text == "[" && pair[1].text == "ignore" {
                report(&file.path, pair[1].line, "an ignored test".to_owned());
            }
        }
    }
    findings
}

/// Checks that tests do not sleep. A test should wait for an event instead.
pub(crate) fn tests_do_not_sleep(tree: &Tree) -> Vec<Finding> {
    tests_sleep_only_in(tree, SLEEPERS)
}

/// Checks that only the files in `sleepers` have tests that sleep, and that each of those files
/// still needs its exception.
pub(crate) fn tests_sleep_only_in(tree: &Tree, sleepers: &[(&str, &str)]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut sleepers_seen = Vec::new();
    for file in tree.rust() {
        let tokens = source::tokens(&file.tests);
        // Skip definitions, because a fake clock may define a function named `sleep`.
        let used = tokens.windows(2).filter(|pair| pair[0].text != "fn").map(|pair| &pair[1]);
        let sleeps = used.filter(|token| matches!(token.text, "sleep" | "sleep_until"));
        let lines: Vec<_> = sleeps.map(|token| token.line).collect();
        if sleepers.iter().any(|(path, _)| *path == file.path) {
            if !lines.is_empty() {
                sleepers_seen.push(file.path);
            }
            continue;
        }
        for line in lines {
            findings.push(Finding {
                path: file.path.clone(),
                line,
                what: "a sleep in a test".to_owned(),
                why: "a fixed time is too long on a fast machine and too short on a busy one",
                remedy: "wait for an event, such as a line, an answer or an exit; if that is \
                         impossible, add the file to SLEEPERS in tidy/words.rs"
                    .to_owned(),
            });
        }
    }
    for (path, _) in sleepers {
        if !sleepers_seen.iter().any(|seen| seen == path) {
            findings.push(Finding {
                path: (*path).to_owned(),
                line: 1,
                what: "no test in this file sleeps".to_owned(),
                why: "with this exception, a later sleep would not be reported",
                remedy: "remove its row from SLEEPERS in tidy/words.rs".to_owned(),
            });
        }
    }
    findings
}

/// Checks that no file contains a path that exists only on one machine.
pub(crate) fn no_file_names_a_machine(tree: &Tree) -> Vec<Finding> {
    let mut folders: Vec<String> =
        ["home", "root", "Users", "tmp"].map(|name| format!("/{name}/")).into();
    folders.extend(parent_of_this_project());
    let mut findings = Vec::new();
    for (path, text) in tree.files_but_tidy() {
        for (number, line) in text.lines().enumerate() {
            if let Some(folder) = folders.iter().find(|folder| names_folder(line, folder)) {
                findings.push(Finding {
                    path: path.to_owned(),
                    line: number + 1,
                    what: format!("a path below `{folder}`"),
                    why: "the path does not exist on other machines",
                    remedy: "use a path from the root of the project, a temporary directory, or \
                             /var/lib/raft in an example"
                        .to_owned(),
                });
            }
        }
    }
    findings
}

/// Returns `true` if the line contains the whole word.
fn has_word(line: &str, word: &str) -> bool {
    let outside = |c: Option<char>| c.is_none_or(|c| !c.is_alphanumeric() && c != '_');
    line.match_indices(word).any(|(at, _)| {
        outside(line[..at].chars().next_back()) && outside(line[at + word.len()..].chars().next())
    })
}

/// Returns the parent directory of this checkout, unless it is a standard directory that exists on
/// every machine.
fn parent_of_this_project() -> Option<String> {
    const EVERYWHERE: &[&str] = &["/etc", "/mnt", "/opt", "/srv", "/usr", "/var"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3)?;
    let folder = root.parent()?;
    let is_special =
        folder.parent().is_some() && !EVERYWHERE.iter().any(|at| folder.starts_with(at));
    is_special.then(|| format!("{}/", folder.display()))
}

/// Returns `true` if the line contains an absolute path that begins with `folder`.
fn names_folder(line: &str, folder: &str) -> bool {
    line.match_indices(folder).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        before.is_none_or(|c| !c.is_alphanumeric() && !matches!(c, '.' | '_' | '-' | '>' | '}'))
    })
}
