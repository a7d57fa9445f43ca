//! Formats the arguments of commands that a user can copy into a shell.

/// Quotes a word for the shell if necessary.
#[must_use]
pub fn quote_for_shell(text: &str) -> String {
    let plain = |character: char| character.is_ascii_alphanumeric() || "/._-:,".contains(character);
    if text.chars().all(plain) { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_quoted_for_a_shell_only_if_needed() {
        assert_eq!(quote_for_shell("/var/lib/a-1"), "/var/lib/a-1");
        assert_eq!(quote_for_shell("/var/lib/it's here"), r"'/var/lib/it'\''s here'");
    }
}
