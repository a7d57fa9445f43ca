//! Command lines that a user can copy into a shell.

use std::ffi::OsString;
use std::{env, iter};

/// Returns the executable's name as the user typed it, so that suggested commands work from the
/// same directory.
pub(super) fn program_name() -> String {
    env::args().next().unwrap_or_else(|| "raft".into())
}

/// Returns the command line that runs this executable with these arguments.
pub(super) fn command_line(arguments: Vec<OsString>) -> String {
    let words = arguments.iter().map(|argument| quote_for_shell(&argument.to_string_lossy()));
    iter::once(quote_for_shell(&program_name())).chain(words).collect::<Vec<_>>().join(" ")
}

/// Quotes a word for the shell if necessary.
pub(super) fn quote_for_shell(text: &str) -> String {
    let plain = |character: char| character.is_ascii_alphanumeric() || "/._-:,".contains(character);
    if text.chars().all(plain) { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_for_a_shell() {
        assert_eq!(quote_for_shell("/var/lib/a-1"), "/var/lib/a-1");
        assert_eq!(quote_for_shell("/var/lib/it's here"), r"'/var/lib/it'\''s here'");
    }
}
