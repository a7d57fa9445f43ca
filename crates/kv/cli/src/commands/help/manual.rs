//! Generates shell completions and manual pages for packagers. Both come from the clap definition
//! of the command line, so they always match the binary.

use std::fs;
use std::io;
use std::path::Path;

use clap::{Command, ValueEnum};
use clap_complete::aot;
use clap_mangen::Man;
use serde_json::json;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;

const NAME: &str = "raft";

/// A shell for which a completion script can be generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Shell {
    Bash,
    Zsh,
    Fish,
}

pub(super) fn completion_script(shell: Shell, mut command: Command) -> Vec<u8> {
    let mut script = Vec::new();
    match shell {
        Shell::Bash => aot::generate(aot::Bash, &mut command, NAME, &mut script),
        Shell::Zsh => aot::generate(aot::Zsh, &mut command, NAME, &mut script),
        Shell::Fish => aot::generate(aot::Fish, &mut command, NAME, &mut script),
    }
    script
}

/// Writes all manual pages to `dir`, as `raft.1`, `raft-member-add.1` and so on. If `dir` is
/// `None`, prints the main page instead.
pub(super) fn write_man_pages(
    root: Command,
    dir: Option<&Path>,
    output: &Printer,
) -> Result<(), Problem> {
    let pages =
        render_man_pages(root).map_err(|error| Problem::new(Exit::Io, format!("{error}")))?;
    let Some(dir) = dir else {
        let main = pages.first().map(|(_, page)| page.as_slice()).unwrap_or_default();
        return output.write_text(&String::from_utf8_lossy(main));
    };
    let count = write_pages_to_dir(&pages, dir)?;
    let text = format!("wrote {count} pages to {}", dir.display());
    output.write_line(&text, json!({ "pages": count, "dir": dir.display().to_string() }))
}

fn write_pages_to_dir(pages: &[(String, Vec<u8>)], dir: &Path) -> Result<usize, Problem> {
    let cannot = |error: io::Error| {
        Problem::new(Exit::Io, format!("cannot write the manual to {}: {error}", dir.display()))
            .hint("use a directory that you can write to: raft help --man DIR")
    };
    fs::create_dir_all(dir).map_err(cannot)?;
    for (name, page) in pages {
        fs::write(dir.join(name), page).map_err(cannot)?;
    }
    Ok(pages.len())
}

/// Returns the file name and contents of each manual page, starting with the main page.
fn render_man_pages(mut command: Command) -> io::Result<Vec<(String, Vec<u8>)>> {
    command.build();
    let mut pages = Vec::new();
    render_command_pages(&command, &mut pages)?;
    Ok(pages)
}

/// Adds the manual pages of a command and its subcommands to `pages`.
fn render_command_pages(command: &Command, pages: &mut Vec<(String, Vec<u8>)>) -> io::Result<()> {
    // The text after the options (examples, exit codes) must keep its line breaks, so it is
    // formatted separately below.
    let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let man = Man::new(command.clone().after_help(None::<&str>)).manual("raft");
    let mut page = Vec::new();
    man.render(&mut page)?;
    page.extend(format_help_sections(&after).into_bytes());
    pages.push((man.get_filename(), page));
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
        render_command_pages(verb, pages)?;
    }
    Ok(())
}

/// Converts help text to roff, preserving its line breaks. Each paragraph becomes a section. Its
/// title is the paragraph's `Title:` line, or "Notes" if there is no such line.
fn format_help_sections(text: &str) -> String {
    let mut out = String::new();
    for paragraph in text.split("\n\n").filter(|paragraph| !paragraph.is_empty()) {
        let (title, lines) = paragraph.split_once(":\n").unwrap_or(("Notes", paragraph));
        out += &format!(".SH {}\n.nf\n", title.to_uppercase());
        for line in lines.lines() {
            out += &escape_roff(line.trim_start());
            out += "\n";
        }
        out += ".fi\n";
    }
    out
}

/// Escapes a line of text, so that roff does not interpret it as a command or replace any of its
/// characters.
fn escape_roff(line: &str) -> String {
    let line = line.replace('\\', "\\e").replace('-', "\\-").replace('\'', "\\(aq");
    if line.starts_with('.') { format!("\\&{line}") } else { line }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition() -> Command {
        Command::new("raft").subcommand(Command::new("status"))
    }

    #[test]
    fn every_shell_completes_the_subcommands() {
        for shell in Shell::value_variants() {
            let script = completion_script(*shell, definition());
            assert!(String::from_utf8_lossy(&script).contains("status"), "{shell:?}");
        }
    }

    #[test]
    fn roff_special_characters_are_escaped() {
        assert_eq!(escape_roff(".SH \\-x 'a'"), "\\&.SH \\e\\-x \\(aqa\\(aq");
    }

    #[test]
    fn writing_pages_creates_the_directory() {
        let dir = tempfile::tempdir().expect("a directory");
        let place = dir.path().join("share/man1");
        let pages = render_man_pages(definition()).expect("render the pages");
        assert_eq!(pages.first().map(|(name, _)| name.as_str()), Some("raft.1"));
        assert_eq!(write_pages_to_dir(&pages, &place), Ok(pages.len()));
        assert!(place.join("raft-status.1").exists());
        let file = dir.path().join("file");
        fs::write(&file, "").expect("written");
        let problem = write_pages_to_dir(&pages, &file).expect_err("a file is not a directory");
        assert_eq!(problem.exit, Exit::Io);
        assert!(problem.what.contains(&file.display().to_string()), "{}", problem.what);
    }
}
