//! Checks the project rules that the compiler, clippy and cargo-deny cannot check.
//!
//! Each rule is a function that takes the files of the repository and returns the violations. This
//! file has one test per rule. The `samples` module tests the rules themselves, by running each on
//! small projects that violate it and on similar projects that do not.

#[cfg(feature = "lab")]
mod commands;
mod documents;
mod problems;
mod samples;
mod source;
mod tree;
mod words;

use tree::{Finding, Tree};

/// Runs a rule on the repository, and panics with a list of all violations if there are any.
fn holds(rule: impl Fn(&Tree) -> Vec<Finding>) {
    let findings = rule(&Tree::of_the_project());
    let text: Vec<_> = findings.iter().map(ToString::to_string).collect();
    assert!(findings.is_empty(), "violations: {}\n{}", findings.len(), text.join("\n"));
}

/// A crate that does not inherit the workspace lints would escape all of them, and could use
/// `unsafe`.
#[test]
fn every_crate_has_the_lints_of_the_workspace() {
    let tree = Tree::of_the_project();
    let is_manifest = |path: &str| path.starts_with("crates/") && path.ends_with("/Cargo.toml");
    for (path, text) in tree.files().filter(|(path, _)| is_manifest(path)) {
        assert!(
            text.contains("[lints]\nworkspace = true"),
            "{path} lacks `[lints] workspace = true`"
        );
    }
}

#[test]
fn nothing_is_left_for_later() {
    holds(words::nothing_is_left_for_later);
}

#[test]
fn tests_do_not_sleep() {
    holds(words::tests_do_not_sleep);
}

#[test]
fn no_file_names_a_machine() {
    holds(words::no_file_names_a_machine);
}

#[test]
fn links_resolve() {
    holds(documents::links_resolve);
}

#[test]
fn the_paper_leads_to_code() {
    holds(documents::the_paper_leads_to_code);
}

#[test]
fn security_statements_are_tested() {
    holds(documents::security_statements_are_tested);
}

#[test]
fn quoted_rules_are_explained() {
    holds(documents::quoted_rules_are_explained);
}

#[test]
fn the_guide_shows_the_examples() {
    holds(documents::the_guide_shows_the_examples);
}

#[cfg(feature = "lab")]
#[test]
fn named_subcommands_exist() {
    holds(commands::named_subcommands_exist);
}

#[test]
fn documented_commands_exist() {
    holds(documents::documented_commands_exist);
}
