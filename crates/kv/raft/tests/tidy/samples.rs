//! Tests each rule on small sample projects that violate it, and on similar projects that do not.

use crate::tree::{Finding, Tree};
use crate::{documents, source, words};

type Rule = fn(&Tree) -> Vec<Finding>;

const CORE: &str = "crates/lib/core/src/lib.rs";
const SERVER: &str = "crates/lib/replica/src/server/dials.rs";
const CLI_TEST: &str = "crates/kv/cli/tests/cluster.rs";

/// Fails unless the rule finds exactly one violation in the files, at `place`.
fn red(rule: Rule, files: &[(&str, &str)], place: &str) {
    let findings = rule(&Tree::sample(files));
    let text: Vec<_> = findings.iter().map(ToString::to_string).collect();
    assert_eq!(findings.len(), 1, "of {files:?}: {text:#?}");
    assert!(text[0].starts_with(&format!("{place}: ")), "not at {place}: {}", text[0]);
}

/// Fails if the rule finds a violation in the files.
fn green(rule: Rule, files: &[(&str, &str)]) {
    let findings = rule(&Tree::sample(files));
    assert!(findings.is_empty(), "of {files:?}: {}", findings[0]);
}

#[test]
fn todo_markers_and_ignored_tests_are_detected() {
    let rule = words::nothing_is_left_for_later;
    red(rule, &[(CORE, "fn f() {}\n// TODO: g")], &format!("{CORE}:2"));
    red(rule, &[("README.md", "FIXME")], "README.md:1");
    red(rule, &[(CLI_TEST, "#[test]\n#[ignore = \"slow\"]\nfn f() {}")], &format!("{CLI_TEST}:2"));
    red(rule, &[(CORE, "/// ```rust,ignore\n/// f();\n/// ```")], &format!("{CORE}:1"));
    green(rule, &[(CORE, "// ignore what is to do\nfn ignore(todos: u8) { f(todos, XXXL) }")]);
}

#[test]
fn sleeps_in_tests() {
    let rule: Rule = |tree| words::tests_sleep_only_in(tree, &[]);
    red(rule, &[(CLI_TEST, "use std::thread::sleep;")], &format!("{CLI_TEST}:1"));
    red(rule, &[(CLI_TEST, "fn f() {\n    thread::sleep(d);\n}")], &format!("{CLI_TEST}:2"));
    red(
        rule,
        &[(SERVER, "#[cfg(test)]\nmod tests {\nfn f() { tokio::time::sleep(d) }\n}")],
        &format!("{SERVER}:3"),
    );
    green(rule, &[(SERVER, "async fn f() { tokio::time::sleep(d).await }")]);
    let except: Rule = |tree| words::tests_sleep_only_in(tree, &[(CLI_TEST, "it measures")]);
    green(except, &[(CLI_TEST, "fn f() { thread::sleep(d) }")]);
    red(except, &[(CLI_TEST, "fn f() {}")], &format!("{CLI_TEST}:1"));
}

#[test]
fn machine_specific_paths_are_detected() {
    let rule = words::no_file_names_a_machine;
    for name in ["home", "root", "Users", "tmp"] {
        red(rule, &[("README.md", &format!("\nsee /{name}/me/raft"))], "README.md:2");
        red(rule, &[(CORE, &format!("// \"/{name}/x\""))], &format!("{CORE}:1"));
        let harmless = format!("~/.goraft, docs/{name}/x, https://example.org/{name}/x");
        green(rule, &[("README.md", &harmless)]);
    }
}

#[test]
fn links_without_a_target() {
    let rule = documents::links_resolve;
    let other = ("docs/b.md", "# One, two\n");
    red(rule, &[("README.md", "[b](docs/c.md)"), other], "README.md:1");
    red(rule, &[("README.md", "[`b`](docs/c.md)"), other], "README.md:1");
    red(rule, &[("README.md", "[b](docs/b.md#three)"), other], "README.md:1");
    red(rule, &[("README.md", "text\n\n[b]: docs/c.md"), other], "README.md:3");
    red(rule, &[("docs/a.md", "[b](docs/b.md)"), other], "docs/a.md:1");
    green(rule, &[("README.md", "# A\n[b](docs/b.md#one-two), [a](#a), [x](https://x)"), other]);
    green(rule, &[("docs/a.md", "[b](b.md), [d](../docs), `[n](o)`\n```\n[n](o)\n```"), other]);
}

#[test]
fn documented_identifiers_that_are_missing_from_their_file_are_detected() {
    let rule = documents::the_paper_leads_to_code;
    let path = "docs/learn/paper-to-code.md";
    let code = (CORE, "// lost\nimpl Raft { fn campaign() {} }");
    let table =
        |cell: &str| format!("| a | b |\n|---|---|\n| 5.2 | {cell} |\n\n[lib.rs]: ../../{CORE}\n");
    let at = format!("{path}:3");
    red(rule, &[(path, &table("[lib.rs] `Raft::campaign`, `lost`")), code], &at);
    red(rule, &[(path, &table("[lib.rs] `Raft`; [gone.rs] `x`")), code], &at);
    red(rule, &[(path, "nothing"), code], &format!("{path}:1"));
    red(rule, &[code], &format!("{path}:1"));
    green(rule, &[(path, &table("[lib.rs] `Raft::campaign`, `Raft`")), code]);
    let rule = documents::security_statements_are_tested;
    let table = |name: &str| format!("| a | [b] `{name}` |\n\n[b]: {CORE}\n");
    red(rule, &[("SECURITY.md", &table("lost")), code], "SECURITY.md:1");
    green(rule, &[("SECURITY.md", &table("campaign")), code]);
}

#[test]
fn rules_without_an_explanation() {
    let rule = documents::quoted_rules_are_explained;
    let table =
        ("docs/learn/paper-to-code.md", "| rule | says |\n|---|---|\n| R7 | only above |\n");
    red(rule, &[table, (CORE, "fn f() {}\n// Not here (R8): it waits.")], &format!("{CORE}:2"));
    red(rule, &[(CLI_TEST, "const A: &str = \"R7\";")], &format!("{CLI_TEST}:1"));
    green(rule, &[table, (CORE, "// R7: struct R, fn r8(), R2D2, R100, XR9.")]);
}

#[test]
fn excerpts_that_differ() {
    let (rule, service) = (documents::the_guide_shows_the_examples, "examples/sqlite/src/main.rs");
    let code = (service, "fn f() {\n    g();\n    h();\n}\n");
    let guide = |text: &'static str| ("docs/embed/service.md", text);
    green(rule, &[code, guide("# G\n```rust\ng();\nh();\n```\n```text\ni\n```\n")]);
    red(rule, &[code, guide("# G\n```rust\nh();\ng();\n```\n")], "docs/embed/service.md:2");
    red(rule, &[code, ("README.md", "```rust\ni();\n```\n")], "README.md:1");
}

#[test]
fn commands_that_do_not_exist() {
    let rule = documents::documented_commands_exist;
    let files = [(CORE, "env(\"RAFT_E2E_SEED\")"), ("crates/lib/log/tests/fuzz/main.rs", "")];
    let [core, fuzz] = files;
    red(rule, &[("README.md", "a\n`RAFT_TEST_SEED=3`"), core], "README.md:2");
    red(rule, &[("README.md", "RAFT_E2E"), core], "README.md:1");
    red(
        rule,
        &[("README.md", "`cargo test -p raftwright-log --test crash a`"), fuzz],
        "README.md:1",
    );
    red(rule, &[("README.md", "`cargo test -p raftwright-log --test fuz`"), fuzz], "README.md:1");
    red(rule, &[("docs/a.md", "`lib/log/tests/crash/`"), fuzz], "docs/a.md:1");
    green(rule, &[("README.md", "A=1 cargo test -p raftwright-log --test fuzz -- x"), fuzz]);
    green(rule, &[("README.md", "`RAFT_E2E_SEED=1 cargo test -p raftwright-core`: RAFT_"), core]);
    green(rule, &[("docs/a.md", "`lib/log/tests/fuzz/`, `raft-x`, `raft -C a/b`"), fuzz]);
}

#[test]
fn code_without_comments_and_strings() {
    let code = |text: &str| source::code_of(text).split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(code("a /* b /* c */ d */ e // f\ng"), "a e g");
    assert_eq!(code(r##"a("b\"c", r#"d"e"#, br"f", b"g") h"##), "a( , , b , b ) h");
    assert_eq!(
        code(r"fn a<'b>(c: &'b str) { 'd' '\'' '\\' b'e' '\u{e9}' } f"),
        "fn a<'b>(c: &'b str) { b } f"
    );
    assert_eq!(code("parser\"x\" y"), "parser y");
}

#[cfg(feature = "lab")]
#[test]
fn subcommands_in_texts() {
    let rule = crate::commands::named_subcommands_exist;
    red(rule, &[("README.md", "First\nrun `raft frobnicate`.")], "README.md:2");
    red(rule, &[("README.md", "$ raft backup frobnicate")], "README.md:1");
    red(rule, &[("README.md", "`raft auth\nfrobnicate`")], "README.md:1");
    red(rule, &[("README.md", "`raft dev frobnicate`")], "README.md:1");
    red(rule, &[(CORE, "hint(\"to undo it: raft frobnicate\")")], &format!("{CORE}:1"));
    red(rule, &[(CORE, "hint(\"try raft \\\n    restore FILE\")")], &format!("{CORE}:1"));
    green(rule, &[("README.md", "`raft backup restore file`, `raft backup`, `raft get beer`")]);
    green(rule, &[("README.md", "`raft backup help`, $ raft -p 9990, `raft COMMAND`")]);
    green(
        rule,
        &[("README.md", "If raft fails, raft dev restarts it.\n# systemctl stop raft\nlist")],
    );
}
