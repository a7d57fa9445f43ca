//! Generator of `docs/etcd-flags.md`, and the rules of the table behind it.

use std::collections::BTreeSet;
use std::{env, fs};

use raftwright_cli::etcd_flags::{OTHERS, Row, SECURITY, Treatment};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/etcd-flags.md");

const INTRODUCTION: &str = "\
<!-- Generated from the code: UPDATE_GOLDENFILES=1 cargo test -p raftwright-cli etcd_flags -->

# etcd's flags

This page lists what happens to each flag of etcd 3.5 to 3.7 when this program
[replaces the binary](etcd.md#replace-the-binary). Each flag also works with `experimental-` before its name.

- **Honoured:** the flag has its effect. A value in the table is its default.
- **Ignored:** the flag has no meaning here. The server logs one line about it, and starts.
- **Refused:** the server does not start, unless the value is empty or stands in the table.
";

fn render(title: &str, rows: &[Row]) -> String {
    let mut text =
        format!("\n## {title}\n\n| flags | treatment | effect or reason |\n|---|---|---|\n");
    for row in rows {
        let flags = row.flags().map(|(name, values)| match (values, row.treatment) {
            ("", _) | (_, Treatment::Ignored) => format!("`--{name}`"),
            _ => format!("`--{name}={}`", values.replace('|', "` or `")),
        });
        let treatment = format!("{:?}", row.treatment).to_lowercase();
        text +=
            &format!("| {} | {treatment} | {} |\n", flags.collect::<Vec<_>>().join(", "), row.text);
    }
    text
}

#[test]
fn the_page_is_up_to_date() {
    let made =
        [INTRODUCTION, &render("Security", SECURITY), &render("All others", OTHERS)].concat();
    if env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(PAGE, &made).expect("written");
    }
    assert_eq!(fs::read_to_string(PAGE).expect("the page"), made);
}

#[test]
fn no_flag_about_security_is_ignored() {
    assert!(SECURITY.iter().all(|row| row.treatment != Treatment::Ignored));
    for (name, _) in OTHERS.iter().flat_map(Row::flags) {
        let words = ["auth", "cert", "key", "tls", "ca", "crl", "cipher", "password", "insecure"];
        assert!(!name.split('-').any(|word| words.contains(&word)), "{name}");
    }
}

#[test]
fn each_flag_has_one_row_and_is_read_if_it_is_honoured() {
    let code = [
        include_str!("../../src/commands/etcd.rs"),
        include_str!("../../src/commands/etcd/settings.rs"),
        include_str!("../../src/commands/etcd/translate.rs"),
    ];
    let mut names = BTreeSet::new();
    for row in SECURITY.iter().chain(OTHERS) {
        for (name, _) in row.flags() {
            assert!(names.insert(name.trim_start_matches("experimental-")), "{name} has two rows");
            let is_read = code.iter().any(|code| code.contains(&format!("\"{name}\"")));
            assert!(is_read || row.treatment != Treatment::Honoured, "{name} is never read");
        }
    }
}
