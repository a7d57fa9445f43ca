//! The input and the output of a rule: the files of the repository, and the violations found in
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::path::Path;

use crate::source;

/// The directory of the rules. Most checks skip it, because it contains the words that they forbid.
const TIDY: &str = "crates/kv/raft/tests/tidy/";

/// The contents of all files, keyed by their path from the repository root. Binary files have empty
/// contents.
#[derive(Debug, Default)]
pub(crate) struct Tree {
    files: BTreeMap<String, String>,
}

/// One Rust file, without comments and strings.
#[derive(Debug)]
pub(crate) struct RustFile {
    /// Path from the repository root.
    pub(crate) path: String,
    /// The test code of the file. Production code is replaced with spaces.
    pub(crate) tests: String,
}

/// One violation of a rule.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    /// Path of the file.
    pub(crate) path: String,
    /// Line number, starting at 1.
    pub(crate) line: usize,
    /// Description of the violation.
    pub(crate) what: String,
    /// Reason for the rule.
    pub(crate) why: &'static str,
    /// How to fix the violation.
    pub(crate) remedy: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { path, line, what, why, remedy } = self;
        write!(f, "{path}:{line}: {what}\n    why: {why}\n    do:  {remedy}")
    }
}

impl Tree {
    /// Reads the files of this project.
    pub(crate) fn of_the_project() -> Self {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let ignored = fs::read_to_string(root.join(".gitignore")).unwrap_or_default();
        let ignored: BTreeSet<_> =
            ignored.lines().map(|line| line.trim().trim_matches('/').to_owned()).collect();
        let mut tree = Self::default();
        tree.read(&root, "", &ignored);
        assert!(tree.text("Cargo.toml").is_some(), "no project at {}", root.display());
        tree
    }

    /// Creates a project with these paths and texts, to test a rule.
    pub(crate) fn sample(files: &[(&str, &str)]) -> Self {
        let own = |(path, text): &(&str, &str)| ((*path).to_owned(), (*text).to_owned());
        Self { files: files.iter().map(own).collect() }
    }

    /// Returns the text of one file.
    pub(crate) fn text(&self, path: &str) -> Option<&str> {
        self.files.get(path).map(String::as_str)
    }

    /// Returns the paths and texts of all files.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files.iter().map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// Returns the paths and contents of all files outside the directory of the rules.
    pub(crate) fn files_but_tidy(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files().filter(|(path, _)| !path.starts_with(TIDY))
    }

    /// Returns `true` if the file or directory exists.
    pub(crate) fn exists(&self, path: &str) -> bool {
        let folder = format!("{}/", path.trim_end_matches('/'));
        path.is_empty()
            || self.files.contains_key(path)
            || self.files.keys().any(|file| file.starts_with(&folder))
    }

    /// Returns the Rust files of all crates and examples.
    pub(crate) fn rust(&self) -> Vec<RustFile> {
        let test_homes = self.test_homes();
        let rust = |(path, text): (&str, &str)| {
            let in_package = match path.strip_prefix("crates/") {
                Some(in_group) => in_group.split_once('/')?.1,
                None => path.strip_prefix("examples/")?,
            };
            let (_, rest) = in_package.split_once('/')?;
            if !has_extension(path, "rs") {
                return None;
            }
            let stem = path.trim_end_matches(".rs");
            let only_tests = !rest.starts_with("src/")
                || test_homes
                    .iter()
                    .any(|home| stem == home || path.starts_with(&format!("{home}/")));
            let code = source::code_of(text);
            let tests = if only_tests { code } else { source::split_tests(&code).1 };
            Some(RustFile { path: path.to_owned(), tests })
        };
        self.files().filter_map(rust).collect()
    }

    /// Returns the paths of all test modules that are in their own files, without `.rs`.
    fn test_homes(&self) -> BTreeSet<String> {
        let mut homes = BTreeSet::new();
        for (path, text) in self.files().filter(|(path, _)| has_extension(path, "rs")) {
            let stem = path.trim_end_matches(".rs");
            let (folder, name) = stem.rsplit_once('/').unwrap_or(("", stem));
            let home = if matches!(name, "lib" | "main" | "mod") { folder } else { stem };
            for module in source::test_modules(&source::code_of(text)) {
                homes.insert(format!("{home}/{module}"));
            }
        }
        homes
    }

    fn read(&mut self, folder: &Path, prefix: &str, ignored: &BTreeSet<String>) {
        let entries = fs::read_dir(folder)
            .unwrap_or_else(|error| panic!("cannot list {}: {error}", folder.display()));
        for entry in entries {
            let entry = entry.expect("a folder entry");
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = format!("{prefix}{name}");
            let hidden =
                name.starts_with('.') && !matches!(&*name, ".ci" | ".github" | ".gitignore");
            if hidden || ignored.contains(&path) || name == "target" {
                continue;
            }
            let kind = entry.file_type().expect("the kind of a folder entry");
            if kind.is_dir() {
                self.read(&entry.path(), &format!("{path}/"), ignored);
            } else if kind.is_file() {
                self.files.insert(path, read_text(&entry.path()).unwrap_or_default());
            }
        }
    }
}

/// Returns `true` if the path has this extension.
pub(crate) fn has_extension(path: &str, extension: &str) -> bool {
    Path::new(path).extension().is_some_and(|found| found == extension)
}

/// Returns the text of a file; `None` if it is not text.
fn read_text(path: &Path) -> Option<String> {
    String::from_utf8(fs::read(path).ok()?).ok()
}
