//! Extracts the source code of the functions that implement the Raft rules, so that the page can
//! show it offline.

use raftwright_core::SOURCES;

/// Returns the line at which a method begins, and its source code including the doc comment.
pub(super) fn function_source(file: &str, function: &str) -> Option<(usize, String)> {
    let (_, text) = SOURCES.iter().find(|(name, _)| *name == file)?;
    let lines: Vec<&str> = text.lines().collect();
    let heads = [format!("fn {function}("), format!("fn {function}<")];
    let head = lines.iter().position(|line| heads.iter().any(|head| line.contains(head)))?;
    let comment = lines[..head]
        .iter()
        .rev()
        .take_while(|line| line.starts_with("    ///") || line.starts_with("    #["));
    let length = lines[head..].iter().position(|line| *line == "    }")?;
    let source = lines[head - comment.count()..=head + length]
        .iter()
        .map(|line| line.strip_prefix("    ").unwrap_or(line));
    Some((head + 1, source.collect::<Vec<_>>().join("\n")))
}

#[cfg(test)]
mod tests {
    use raftwright_sim::story::Rule;

    use super::*;

    #[test]
    fn the_source_of_the_function_of_each_rule_is_found() {
        for text in Rule::all().map(Rule::text) {
            let (_, source) = function_source(text.file, text.function).expect(text.function);
            assert!(source.contains(text.function) && source.ends_with("\n}"), "{source}");
        }
    }
}
