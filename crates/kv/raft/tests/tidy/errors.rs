//! The rule that production code does not discard an error without stating why that is harmless.
//!
//! The rule sees tokens, not types. It therefore recognizes a `Result` by the name of the function
//! that returned it. An `Err(_)` arm counts if it does nothing, or only yields an empty value. A
//! reviewer must still check the arms that replace the error with another one.

use std::collections::BTreeSet;

use crate::source::{self, Token};
use crate::tree::{Finding, Tree};

/// Crates that may discard errors, because they are only used for testing.
const EXEMPT: &[&str] = &["crates/dev/sim/"];

/// Functions that only convert, verify or look up a value in memory. Their error means that there
/// is no such value, and `None` says the same. In these lists, a final `*` matches any suffix.
const CONVERSIONS: &str = "address addresses binary_search* decode* find find_position from_* \
    get_disjoint_mut into_string parse* strip_prefix term_at to_der to_str try_from try_get_* \
    try_into* var verify";

/// Operations on channels and semaphores. Their error only means that the other side is gone, or
/// has sent nothing yet.
const CHANNELS: &str = "acquire* recv recv_timeout send try_recv wait_for";

/// Functions that access the file system. If a caller only asks whether one of them succeeded, it
/// mistakes an I/O error for a missing file.
const FILE_ACCESS: &str = "canonicalize create_dir create_dir_all file_bytes free_space fstat list \
    metadata open open_for_reading open_read_only read_at read_dir read_to_end read_to_string \
    remove_dir_all remove_file rename set_len statat statfs statvfs symlink_metadata sync_all \
    sync_data sync_dir try_exists write_all write_at";

/// Methods that pass on the error of the `Result` that they are called on.
const ADAPTERS: &str = "and_then as_mut as_ref clone into_iter map map_err or_else";

/// Methods of the standard library that return an `Option`, whatever our own functions of the same
/// name return.
const OPTIONAL: &str = "file_name find first get last max min next remove replace take";

/// Bodies of a `match` arm that leave no trace of an error, without spaces.
const SILENT_ARMS: &str = "() 0 None Ok(()) Ok(None) Ok(false) Ok(true) continue false \
    return returnNone returnOk(()) returnOk(None) returnfalse returntrue true";

/// Checks that each discarded error has a comment directly above its statement.
pub(crate) fn discarded_errors_are_explained(tree: &Tree) -> Vec<Finding> {
    let mut files = tree.rust();
    files.retain(|file| !EXEMPT.iter().any(|exempt| file.path.starts_with(exempt)));
    let tokens: Vec<_> = files.iter().map(|file| source::tokens(&file.production)).collect();
    let fallible = fallible_functions(&tokens);

    let mut findings = Vec::new();
    for (file, tokens) in files.iter().zip(&tokens) {
        let code = Code { tokens, fallible: &fallible };
        let lines: Vec<_> = tree.text(&file.path).unwrap_or_default().lines().collect();
        let mut discarding_lines = BTreeSet::new();
        for (at, Token { line, .. }) in tokens.iter().enumerate() {
            let Some(what) = code.discard_at(at) else { continue };
            if discarding_lines.insert(*line) && !is_explained(&lines, *line, &discarding_lines) {
                findings.push(Finding {
                    path: file.path.clone(),
                    line: *line,
                    what: format!("{what} discards an error without a reason"),
                    why: "a failure that nobody sees looks like success, or like missing data",
                    remedy: "return the error, log it, or say why it is harmless in a comment \
                             directly above the statement"
                        .to_owned(),
                });
            }
        }
    }
    findings
}

/// Returns `true` if there is a `//` comment above `line`, with no other complete statement in
/// between. Consecutive statements that discard errors may share a comment.
fn is_explained(lines: &[&str], line: usize, discarding_lines: &BTreeSet<usize>) -> bool {
    for above in (1..line).rev() {
        let text = lines[above - 1].trim();
        if text.starts_with("//") {
            return !text.starts_with("///") && !text.starts_with("//!");
        }
        if text.is_empty() || text.ends_with([';', '}']) && !discarding_lines.contains(&above) {
            return false;
        }
    }
    false
}

/// Returns the names of the project's functions that return a `Result`, except for names that are
/// also used for a function that returns an `Option`.
fn fallible_functions<'a>(files: &[Vec<Token<'a>>]) -> BTreeSet<&'a str> {
    let mut fallible = BTreeSet::new();
    let mut optional: BTreeSet<_> = OPTIONAL.split(' ').collect();
    for tokens in files {
        for at in (1..tokens.len()).filter(|at| tokens[at - 1].text == "fn") {
            let words = tokens[at..].iter().map(|token| token.text);
            let signature = words.take_while(|word| !matches!(*word, "{" | ";"));
            let mut returned = signature.skip_while(|word| *word != "-");
            match returned.find(|word| matches!(*word, "Result" | "Option")) {
                Some("Result") => fallible.insert(tokens[at].text),
                Some(_) => optional.insert(tokens[at].text),
                None => continue,
            };
        }
    }
    &fallible - &optional
}

fn is_in(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| match listed.strip_suffix('*') {
        Some(prefix) => name.starts_with(prefix),
        None => name == listed,
    })
}

/// The production code of one file. Positions are indexes into `tokens`.
struct Code<'a> {
    tokens: &'a [Token<'a>],
    fallible: &'a BTreeSet<&'a str>,
}

impl Code<'_> {
    /// Returns a description of the construct that begins at `at`, if it discards an error.
    fn discard_at(&self, at: usize) -> Option<String> {
        let before = self.text(at.wrapping_sub(1));
        let (word, next) = (self.text(at), self.text(at + 1));
        let (what, discards) = match (before, word, next) {
            (".", _, "(") => (format!("`.{word}()`"), self.method_discards(at)),
            (":", "ok" | "exists", ")") => (format!("`{word}`"), true),
            (_, "Err", "(") => ("`Err(_)`".to_owned(), self.is_silent_arm(at)),
            ("let", "Ok", "(") => {
                let end = self.find_outside_brackets(at, &["else", "{", "&", ";"]);
                let name = self.producer(end);
                // Unlike `let … else`, an `if let` needs no branch for the error.
                let is_dropped = self.text(at.wrapping_sub(2)) == "if" && self.can_fail(name);
                ("`let Ok`".to_owned(), is_dropped || is_in(FILE_ACCESS, name))
            }
            (_, "drop", "(") if before != "fn" => {
                let end = self.find_outside_brackets(at + 2, &[]);
                ("`drop`".to_owned(), self.producer(end) != "take" && self.loses_result(at, end))
            }
            // This excludes `_ =>`, and the branches of `select!`.
            (_, _, "=" | ":") if word.starts_with('_') && (before == "let" || next == "=") => {
                let end = self.find_outside_brackets(at + 2, &[";", ",", "="]);
                let is_arm = self.text(at + 2) == ">" || self.text(end + 1) == ">";
                let discards =
                    !matches!(word, "_guard" | "_permit") && !is_arm && self.loses_result(at, end);
                (format!("`{word} =`"), discards || before == "let" && next == ":")
            }
            _ => return None,
        };
        discards.then_some(what)
    }

    /// Returns `true` if the method whose name is at `at` discards an error.
    fn method_discards(&self, at: usize) -> bool {
        let producer = || self.producer(at - 1);
        match self.text(at) {
            "exists" => true,
            // The error is still available after `as_ref()`, and `inspect_err` has reported it.
            "ok" if self.text(at - 4) == "as_ref" || producer() == "inspect_err" => false,
            "ok" => !is_in(CONVERSIONS, producer()) && !is_in(CHANNELS, producer()),
            "unwrap_or" | "unwrap_or_default" | "map_or" => {
                let name = producer();
                // Clamping a number with `try_from` loses no error.
                is_in(FILE_ACCESS, name) || self.fallible.contains(name) && name != "try_from"
            }
            "is_ok" | "is_ok_and" | "is_err" | "flatten" => is_in(FILE_ACCESS, producer()),
            _ => false,
        }
    }

    /// Returns `true` if the function with this name returns an error that matters.
    fn can_fail(&self, name: &str) -> bool {
        self.fallible.contains(name) && !is_in(CONVERSIONS, name) && !is_in(CHANNELS, name)
    }

    /// Returns `true` if the `Err` at `at` is a pattern that ignores its error, in one of the
    /// [`SILENT_ARMS`].
    fn is_silent_arm(&self, at: usize) -> bool {
        if !self.text(at + 2).starts_with('_') || self.text(at + 3) != ")" {
            return false;
        }
        let ends =
            |at: &usize| matches!([self.text(*at), self.text(at + 1)], ["=", ">"] | [";", _]);
        let Some(arrow) = (at..self.tokens.len()).find(ends) else { return false };
        let start = arrow + 2;
        let body = if self.text(start) == "{" {
            start + 1..self.find_outside_brackets(start + 1, &[])
        } else {
            start..self.find_outside_brackets(start, &[","])
        };
        let body: String = body.map(|at| self.text(at)).filter(|word| *word != ";").collect();
        self.text(arrow) == "=" && (body.is_empty() || is_in(SILENT_ARMS, &body))
    }

    /// Returns `true` if the unused expression from `start` to `end` may have an error that
    /// matters.
    fn loses_result(&self, start: usize, end: usize) -> bool {
        let has = |word| (start..end).any(|at| self.text(at) == word);
        match self.producer(end) {
            // `?` has already propagated the error.
            _ if self.text(end - 1) == "?" => false,
            "" => has("match") || has("await"),
            name if is_in(CHANNELS, name) => has("socket"),
            // Writing to a string cannot fail, and a failure of stderr cannot be reported anywhere.
            "write" | "writeln" if has("!") => !has("text") && !has("stderr"),
            _ => true,
        }
    }

    /// Returns the name of the function or macro that produces the value of the expression before
    /// `end`, or an empty string if there is none. Skips [`ADAPTERS`] and follows local variables.
    fn producer(&self, end: usize) -> &str {
        let last = end.wrapping_sub(1);
        match self.text(last) {
            "await" => self.producer(last - 1),
            ")" => {
                let mut name = self.opening(last, "(", ")") - 1;
                match self.text(name) {
                    "!" => name -= 1,
                    // Skip the type arguments in `parse::<u64>()`.
                    ">" if self.text(name - 1) != "=" => name = self.opening(name, "<", ">") - 3,
                    _ => {}
                }
                match self.text(name) {
                    adapter if is_in(ADAPTERS, adapter) => self.producer(name - 1),
                    "=" | "(" | "," => "",
                    function => function,
                }
            }
            _ if matches!(self.text(end), ";" | ")") => "",
            variable => {
                let mut function = (2..last).rev().take_while(|at| self.text(*at) != "fn");
                let is_binding = |at: &usize| {
                    [self.text(at - 2), self.text(at - 1), self.text(*at)] == ["let", variable, "="]
                };
                let binding = function.find(is_binding);
                match binding.map(|at| self.find_outside_brackets(at, &[";"])) {
                    Some(end) if end < last => self.producer(end),
                    _ => "",
                }
            }
        }
    }

    /// Returns the position of the bracket that is closed at `end`.
    fn opening(&self, end: usize, open: &str, close: &str) -> usize {
        let mut depth = 0;
        let is_opening = |at: &usize| {
            depth += i32::from(self.text(*at) == close) - i32::from(self.text(*at) == open);
            depth == 0
        };
        (0..=end).rev().find(is_opening).expect("brackets are balanced")
    }

    /// Returns the position of the first of `words` from `start` on that is not in brackets, or of
    /// the end of the enclosing brackets.
    fn find_outside_brackets(&self, start: usize, words: &[&str]) -> usize {
        let mut depth = 0;
        for at in start..self.tokens.len() {
            match self.text(at) {
                word if depth == 0 && words.contains(&word) => return at,
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" if depth == 0 => return at,
                ")" | "]" | "}" => depth -= 1,
                _ => {}
            }
        }
        self.tokens.len()
    }

    fn text(&self, at: usize) -> &str {
        self.tokens.get(at).map_or("", |token| token.text)
    }
}
