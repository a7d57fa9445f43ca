//! Reads a command's input, such as a message or a value, from the command line, a file or standard
//! input.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;

/// The maximum size of a message or value in bytes. The cluster enforces the same limit.
const BYTES_MAX: u64 = 16 << 20;

/// Where to read a message or value from.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InputSource {
    /// Bytes given on the command line. `by` is the name of the argument, for error messages.
    Given { by: &'static str, bytes: Vec<u8> },
    /// A file, which is read verbatim. The path `-` means standard input.
    File(PathBuf),
}

impl InputSource {
    /// Selects the argument `word` if it is given, and `file` otherwise. For both, `-` means
    /// standard input.
    pub(crate) fn of(by: &'static str, word: Option<OsString>, file: Option<PathBuf>) -> Self {
        match word {
            Some(word) if word != "-" => Self::Given { by, bytes: word.into_vec() },
            Some(word) => Self::File(word.into()),
            None => Self::File(file.unwrap_or_default()),
        }
    }

    /// Returns the name of the source for error messages.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Given { by, .. } => (*by).to_owned(),
            Self::File(path) => path.display().to_string(),
        }
    }

    /// Reads the input. `what` is the noun to use in error messages, such as "message" or "value".
    pub(crate) fn load(self, what: &str) -> Result<Bytes, Problem> {
        let bytes = match self {
            Self::Given { bytes, .. } => bytes,
            Self::File(path) => read_file_or_stdin(&path, what)?,
        };
        if bytes.len() as u64 > BYTES_MAX {
            return Err(too_large_problem(what, &format!("{} bytes", bytes.len())));
        }
        Ok(bytes.into())
    }
}

fn too_large_problem(what: &str, size: &str) -> Problem {
    let limit = format!("{BYTES_MAX} bytes ({} MiB)", BYTES_MAX >> 20);
    Problem::new(Exit::Rejected, format!("the {what} is too large: {size}, limit {limit}"))
        .hint(format!("nothing was sent; split the {what}"))
}

/// Reads a file, or standard input if `path` is `-`. Stops reading and fails as soon as the input
/// exceeds [`BYTES_MAX`], so that naming the wrong file cannot exhaust the memory.
fn read_file_or_stdin(path: &Path, what: &str) -> Result<Vec<u8>, Problem> {
    let cannot = |error: io::Error| {
        Problem::usage(format!("cannot read the {what} from {}: {error}", path.display()))
    };
    let source: Box<dyn Read> = if path == Path::new("-") {
        Box::new(io::stdin().lock())
    } else {
        let file = File::open(path).map_err(cannot)?;
        let metadata = file.metadata().map_err(cannot)?;
        if metadata.is_file() && metadata.len() > BYTES_MAX {
            return Err(too_large_problem(what, &format!("{} bytes", metadata.len())));
        }
        Box::new(file)
    };
    let mut bytes = Vec::new();
    source.take(BYTES_MAX + 1).read_to_end(&mut bytes).map_err(cannot)?;
    if bytes.len() as u64 > BYTES_MAX {
        return Err(too_large_problem(what, &format!("more than {BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Prompts for a password on the terminal, without echoing it.
pub(crate) fn ask_for_password() -> Result<String, Problem> {
    rpassword::prompt_password("Password: ").map_err(|error| {
        Problem::usage(format!("cannot prompt for the password: {error}"))
            .hint("pass the password in --password or ETCDCTL_PASSWORD")
    })
}

/// Returns `true` if there is a person at a terminal whom [`confirm`] can ask.
pub(crate) fn can_confirm(output: &Printer) -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal() && !output.format.is_json()
}

/// Asks `question` on the terminal, and fails unless the answer is `yes`.
pub(crate) fn confirm(question: &str) -> Result<(), Problem> {
    let cannot = |error| Problem::new(Exit::Io, format!("cannot ask for confirmation: {error}"));
    let mut answer = String::new();
    write!(io::stderr(), "{question} Type yes: ").map_err(cannot)?;
    io::stdin().read_line(&mut answer).map_err(cannot)?;
    if answer.trim() == "yes" {
        return Ok(());
    }
    Err(Problem::new(Exit::Rejected, "not confirmed; nothing was changed")
        .hint("type yes to continue"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_file_of_size(size: u64) -> Result<usize, Problem> {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("message");
        let file = File::create(&path).expect("made");
        file.set_len(size).expect("sized");
        InputSource::File(path).load("message").map(|bytes| bytes.len())
    }

    #[test]
    fn files_above_the_size_limit_are_rejected() {
        for size in [0, 1, 1 << 20, BYTES_MAX] {
            assert_eq!(load_file_of_size(size), Ok(size as usize));
        }
        for size in [BYTES_MAX + 1, 17 << 20] {
            let problem = load_file_of_size(size).expect_err("too large");
            assert_eq!(problem.exit, Exit::Rejected);
            assert!(problem.what.contains(&size.to_string()), "{}", problem.what);
        }
    }

    #[test]
    fn a_dash_is_standard_input() {
        let of = |word: Option<&str>, file: Option<&str>| {
            InputSource::of("VALUE", word.map(Into::into), file.map(Into::into))
        };
        for word in ["v", "-1", ""] {
            assert_eq!(
                of(Some(word), None),
                InputSource::Given { by: "VALUE", bytes: word.into() }
            );
        }
        assert_eq!(of(Some("-"), None), InputSource::File("-".into()));
        assert_eq!(of(None, Some("f")), InputSource::File("f".into()));
    }

    #[test]
    fn a_file_that_cannot_be_read_is_named() {
        let dir = tempfile::tempdir().expect("a directory");
        for path in [dir.path().join("absent"), dir.path().to_owned()] {
            let problem = InputSource::File(path.clone()).load("message").expect_err("unreadable");
            assert_eq!(problem.exit, Exit::Usage);
            assert!(problem.what.contains(&path.display().to_string()), "{}", problem.what);
        }
    }
}
