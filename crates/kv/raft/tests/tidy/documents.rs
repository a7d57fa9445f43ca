//! Checks that the files, functions and commands mentioned in the documentation exist.

use std::collections::BTreeSet;

use crate::source;
use crate::tree::{Finding, Tree, has_extension};

const README: &str = "README.md";
const EXAMPLES: &str = "crates/lib/raftwright/examples/";
const GUIDE: &str = "docs/embed/";
const SERVICE: &str = "examples/sqlite/src/";
const EMBEDDED: &str = "crates/kv/server/examples/embedded.rs";
const PAPER_TO_CODE: &str = "docs/learn/paper-to-code.md";

/// A link in a Markdown document.
struct Link<'a> {
    line: usize,
    target: &'a str,
}

/// Checks that every link to a file in the repository has an existing target.
pub(crate) fn links_resolve(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (path, text) in tree.files().filter(|(path, _)| has_extension(path, "md")) {
        for link in links(text) {
            let remote = link.target.contains("://") || link.target.starts_with("mailto:");
            if remote || resolves(tree, path, link.target) {
                continue;
            }
            findings.push(Finding {
                path: path.to_owned(),
                line: link.line,
                what: format!("the target `{}` of the link does not exist", link.target),
                why: "readers follow the links",
                remedy: "correct the path, which begins at the document's folder, or the heading"
                    .to_owned(),
            });
        }
    }
    findings
}

/// Checks the table that maps the Raft paper to the code. Every identifier in it must occur in the
/// file that the table links to.
///
/// The last column contains links to files, each followed by identifiers from that file:
/// ``[election.rs] `campaign`, `on_timer`; [raft.rs] `Raft::observe_term` ``.
pub(crate) fn the_paper_leads_to_code(tree: &Tree) -> Vec<Finding> {
    check_table(tree, PAPER_TO_CODE, "docs/learn")
}

/// Checks the table in `SECURITY.md`, which lists a test for each security claim. Every test must
/// exist in the file that the table links to.
pub(crate) fn security_statements_are_tested(tree: &Tree) -> Vec<Finding> {
    check_table(tree, "SECURITY.md", "")
}

/// Checks the files and identifiers in the last column of a table. Links are relative to `folder`.
fn check_table(tree: &Tree, path: &str, folder: &str) -> Vec<Finding> {
    let why = "readers use this table to find the code";
    let finding = |line: usize, what: String, remedy: &str| Finding {
        path: path.to_owned(),
        line,
        what,
        why,
        remedy: remedy.to_owned(),
    };
    let Some(text) = tree.text(path) else {
        return vec![finding(1, "the document is missing".to_owned(), "write it")];
    };
    let mut findings = Vec::new();
    let mut rows = 0;
    for (number, row) in text.lines().enumerate().filter(|(_, row)| row.starts_with('|')) {
        let line = number + 1;
        let cell = row.trim_end_matches(['|', ' ']).rsplit('|').next().unwrap_or_default();
        if cell.trim_matches(['-', ' ', ':']).is_empty() || !cell.contains('[') {
            continue;
        }
        rows += 1;
        for part in cell.split('[').skip(1) {
            let (label, names) = part.split_once(']').unwrap_or((part, ""));
            let Some(file) = definition(text, label) else {
                let what = format!("[{label}] is not a link");
                findings.push(finding(line, what, "define it at the end of the document"));
                continue;
            };
            let Some(code) = tree.text(&join(folder, file)) else {
                // `links_resolve` reports a missing file.
                continue;
            };
            let code = source::code_of(code);
            let known: BTreeSet<_> = source::tokens(&code).iter().map(|t| t.text).collect();
            for name in names.split('`').skip(1).step_by(2) {
                if let Some(lost) = name.split("::").find(|segment| !known.contains(segment)) {
                    let what = format!("`{lost}` of `{name}` is not in {label}");
                    findings.push(finding(line, what, "correct the file or the name"));
                }
            }
        }
    }
    if rows == 0 {
        findings.push(finding(1, "no row names a file".to_owned(), "restore the table"));
    }
    findings
}

/// Checks that every rule that the code cites by number has a row in the paper-to-code table. The
/// row begins with the number, such as `| R1 |`.
pub(crate) fn quoted_rules_are_explained(tree: &Tree) -> Vec<Finding> {
    let rows = tree.text(PAPER_TO_CODE).unwrap_or_default().lines();
    let known: BTreeSet<_> =
        rows.filter_map(|row| row.strip_prefix("| ")?.split(' ').next().filter(is_rule)).collect();
    let mut findings = Vec::new();
    for (path, text) in tree.files_but_tidy().filter(|(path, _)| path.starts_with("crates/")) {
        for (number, line) in text.lines().enumerate() {
            let words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
            for rule in words.filter(is_rule).filter(|rule| !known.contains(rule)) {
                findings.push(Finding {
                    path: path.to_owned(),
                    line: number + 1,
                    what: format!("rule {rule} is not explained"),
                    why: "readers must be able to look up the rule",
                    remedy: format!("add a row to {PAPER_TO_CODE}, or correct the number"),
                });
            }
        }
    }
    findings
}

/// Returns `true` if the word is the number of a rule, such as R7.
fn is_rule(word: &&str) -> bool {
    word.strip_prefix('R').is_some_and(|number| {
        matches!(number.len(), 1 | 2) && number.bytes().all(|byte| byte.is_ascii_digit())
    })
}

/// Checks that every Rust block in the README and in the library guide is an excerpt from an
/// example.
pub(crate) fn the_guide_shows_the_examples(tree: &Tree) -> Vec<Finding> {
    let unindented = |text: &str| text.lines().map(str::trim_start).collect::<Vec<_>>().join("\n");
    let examples = tree.files().filter(|(path, _)| {
        *path == EMBEDDED || path.starts_with(EXAMPLES) || path.starts_with(SERVICE)
    });
    let code: String = examples.map(|(_, text)| unindented(text)).collect();
    let mut findings = Vec::new();
    for (path, page) in tree.files().filter(|(path, _)| *path == README || path.starts_with(GUIDE))
    {
        for (at, fence) in page.match_indices("```rust\n") {
            let block = page[at + fence.len()..].split("```").next().unwrap_or_default();
            if !code.contains(&unindented(block)) {
                findings.push(Finding {
                    path: path.to_owned(),
                    line: page[..at].lines().count() + 1,
                    what: "the block is in no example".to_owned(),
                    why: "readers copy this code, so it must compile",
                    remedy: format!("copy it from {SERVICE}, {EXAMPLES} or {EMBEDDED}"),
                });
            }
        }
    }
    findings
}

/// The folders in `crates/`.
const GROUPS: [&str; 3] = ["lib/", "kv/", "dev/"];

/// Checks that the environment variables, tests and crate paths mentioned in documents exist.
pub(crate) fn documented_commands_exist(tree: &Tree) -> Vec<Finding> {
    let (documents, others): (Vec<_>, Vec<_>) =
        tree.files_but_tidy().partition(|(path, _)| has_extension(path, "md"));
    let read: BTreeSet<_> = others.iter().flat_map(|(_, text)| variables(text)).collect();
    let mut findings = Vec::new();
    for (path, text) in documents {
        for (number, line) in text.lines().enumerate() {
            let unread = variables(line).filter(|name| !read.contains(name));
            let mut lost: Vec<_> = unread.map(|name| format!("nothing reads {name}")).collect();
            let missing = test_programs(line).filter(|(krate, test)| {
                let folder = krate.strip_prefix("raftwright-").unwrap_or(krate);
                !GROUPS.iter().any(|group| {
                    let at = format!("crates/{group}{folder}/tests/{test}");
                    tree.exists(&format!("{at}.rs")) || tree.exists(&format!("{at}/main.rs"))
                })
            });
            lost.extend(missing.map(|(krate, test)| format!("{krate} has no test {test}")));
            let spans = line.split('`').skip(1).step_by(2);
            let paths = spans.filter(|span| GROUPS.iter().any(|group| span.starts_with(group)));
            let gone = paths.filter(|path| {
                !path.contains(' ')
                    && !tree.exists(&format!("crates/{}", path.trim_end_matches('/')))
            });
            lost.extend(gone.map(|path| format!("crates/{path} does not exist")));
            findings.extend(lost.into_iter().map(|what| Finding {
                path: path.to_owned(),
                line: number + 1,
                what,
                why: "readers copy the commands",
                remedy: "correct the name".to_owned(),
            }));
        }
    }
    findings
}

/// Returns the names of this project's environment variables in the text.
fn variables(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_uppercase() && !c.is_ascii_digit() && c != '_');
    let is_ours = |word: &&str| {
        ["RAFT_"].iter().any(|prefix| word.len() > prefix.len() && word.starts_with(prefix))
    };
    words.filter(is_ours)
}

/// Returns the crate and the test name of each `cargo test -p CRATE --test TEST` in the line.
fn test_programs(line: &str) -> impl Iterator<Item = (&str, &str)> {
    line.split("cargo test ").skip(1).filter_map(|command| {
        let word = |option: &str| {
            let value = command.split('`').next()?.split_once(option)?.1;
            value.split([' ', ')']).next()
        };
        Some((word("-p ")?, word("--test ")?))
    })
}

/// Returns the links in a document, skipping code blocks and inline code.
fn links(text: &str) -> Vec<Link<'_>> {
    let mut out = Vec::new();
    let mut fenced = false;
    for (number, line) in text.lines().enumerate() {
        if line.trim_start().starts_with("```") {
            fenced = !fenced;
        }
        if fenced {
            continue;
        }
        if line.starts_with('[')
            && let Some((_, target)) = line.split_once("]: ")
        {
            out.push(Link { line: number + 1, target: target.trim() });
            continue;
        }
        // After splitting at backticks, every second piece is inline code.
        for prose in line.split('`').step_by(2) {
            for piece in prose.split("](").skip(1) {
                let target = piece.split([')', ' ']).next().unwrap_or_default();
                out.push(Link { line: number + 1, target });
            }
        }
    }
    out
}

/// Returns `true` if the target file of a link exists, and so does its heading if the link has an
/// anchor. `from` is the path of the document that contains the link.
fn resolves(tree: &Tree, from: &str, target: &str) -> bool {
    let folder = from.rsplit_once('/').map_or("", |(folder, _)| folder);
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { from.to_owned() } else { join(folder, file) };
    if anchor.is_empty() {
        return tree.exists(&path);
    }
    let heading = |line: &str| line.starts_with('#') && slug(line) == anchor;
    tree.text(&path).is_some_and(|text| text.lines().any(heading))
}

/// Returns the anchor of a heading.
fn slug(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = words.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.map(|c| if c == ' ' { '-' } else { c }).collect()
}

/// Returns the target of a link that is defined on a line of its own, such as
/// `[raft.rs]: ../../crates/lib/core/src/raft.rs`.
fn definition<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.lines()
        .find_map(|line| line.strip_prefix('[')?.strip_prefix(label)?.strip_prefix("]: "))
        .map(str::trim)
}

/// Converts a path that is relative to `folder` into one that is relative to the repository root.
fn join(folder: &str, path: &str) -> String {
    let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            _ => parts.push(part),
        }
    }
    parts.join("/")
}
