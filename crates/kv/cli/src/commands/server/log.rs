//! Formats the server's log lines as text or JSON, and writes them to its outputs.
//!
//! An event that reports a problem may have a `remedy` field, such as `add_member`. This module
//! expands it into a command that the operator can copy, and appends that command to the message.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use clap::ValueEnum;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use raftwright_replica::notice::escaped;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::commands::server::args::ServerArgs;
use crate::commands::server::log_file::{LogFile, Rotation};
use crate::errors::{
    Problem, add_command, how_to_join, init_or_join, replace_command, resync_command,
};
use crate::exit::Exit;
use crate::local_cluster::LeaderNotice;
use crate::output::Printer;
use crate::output::text::format_timestamp;
use crate::route::Route;

// The variants have no doc comments, so that clap lists them on one line in the help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogLevel {
    Debug,
    Info,
    Warn,
    Error,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    Text,
    Json,
}

/// A destination of the log.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LogOutput {
    Stderr,
    Stdout,
    File(PathBuf, Option<Rotation>),
}

/// Writes log lines.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) level: LogLevel,
    /// `None` if `raft dev` started this server. The parent process prints the messages as they
    /// arrive, so they need no timestamp. Leader changes are sent to it as JSON.
    pub(super) format: Option<LogFormat>,
    /// Whether text lines have the timestamp format of the classic output lines (local time)
    /// instead of RFC 3339. The two kinds of lines are interleaved in a terminal.
    pub(super) has_classic_time: bool,
    /// Determines how the commands in remedies reach the cluster.
    pub(super) route: Route,
    pub(super) outputs: Vec<LogOutput>,
    /// The files among `outputs`, once they are open.
    pub(super) files: Arc<Mutex<Vec<LogFile>>>,
}

/// One log message. Its JSON form uses the same keys as etcd's log.
#[derive(Debug, Serialize)]
pub(super) struct LogLine {
    level: LogLevel,
    #[serde(serialize_with = "with_milliseconds")]
    ts: Timestamp,
    pub(super) msg: String,
    #[serde(flatten)]
    pub(super) fields: BTreeMap<&'static str, Value>,
}

impl Log {
    pub(super) fn new(args: &ServerArgs, route: Route, output: Printer) -> Self {
        let plain = Self {
            level: LogLevel::Info,
            format: None,
            has_classic_time: false,
            route,
            outputs: vec![LogOutput::Stderr],
            files: Arc::default(),
        };
        if args.until_stdin_closes {
            return plain;
        }
        let default = if output.format.is_json() { LogFormat::Json } else { LogFormat::Text };
        let level = args.options.log_level.unwrap_or(LogLevel::Info);
        let format = Some(args.options.log_format.unwrap_or(default));
        Self {
            level,
            format,
            has_classic_time: args.is_classic || io::stderr().is_terminal(),
            ..plain
        }
    }

    /// Opens the log files.
    pub(super) fn open_files(&mut self) -> Result<(), Problem> {
        let mut files = Vec::new();
        for output in &self.outputs {
            if let LogOutput::File(path, rotation) = output {
                files.push(LogFile::open(path, *rotation).map_err(|error| {
                    let what = format!("cannot open the log file {}: {error}", path.display());
                    Problem::new(Exit::Io, what).hint("check the path in --log-outputs")
                })?);
            }
        }
        self.files = Arc::new(Mutex::new(files));
        Ok(())
    }

    /// Formats the timestamp of a text line.
    fn timestamp(&self, line: &LogLine) -> String {
        if self.has_classic_time {
            format_timestamp(&line.ts.to_zoned_datetime(TimeZone::system()))
        } else {
            format!("{:.3}", line.ts)
        }
    }

    /// Writes a line to all outputs.
    pub(super) fn write(&self, line: LogLine) {
        let text = self.render(line) + "\n";
        if self.outputs.contains(&LogOutput::Stderr) {
            write_to_stderr(&text);
        }
        self.write_elsewhere(&text);
    }

    /// Writes a rendered line to all outputs other than standard error. If a file fails, the line
    /// goes to standard error instead, together with the reason.
    fn write_elsewhere(&self, text: &str) {
        if self.outputs.contains(&LogOutput::Stdout) {
            // As for standard error, a reader that has gone away must not stop the server.
            let _written = io::stdout().write_all(text.as_bytes());
        }
        for file in self.files.lock().unwrap_or_else(PoisonError::into_inner).iter_mut() {
            if let Err(error) = file.write(text, Timestamp::now()) {
                let what = format!("cannot write or rotate {}: {error}", file.path.display());
                write_to_stderr(&(self.render(LogLine::new(LogLevel::Error, &what)) + "\n"));
                if !self.outputs.contains(&LogOutput::Stderr) {
                    write_to_stderr(text);
                }
            }
        }
    }

    /// Writes the fatal error that makes the server exit. It always goes to standard error too.
    pub(super) fn write_problem(&self, problem: Problem) {
        let mut line = LogLine::new(LogLevel::Error, &problem.what);
        if self.format == Some(LogFormat::Json) {
            line.fields.insert("error", problem.object()["error"].take());
            let text = self.render(line) + "\n";
            write_to_stderr(&text);
            return self.write_elsewhere(&text);
        }
        if self.format.is_some() {
            write_to_stderr(&format!("{} ", self.timestamp(&line)));
        }
        Printer::default().write_problem(&problem);
        self.write_elsewhere(&(self.render(line) + "\n"));
    }

    /// Formats a line, without the trailing newline.
    pub(super) fn render(&self, mut line: LogLine) -> String {
        if let Some(remedy) = line.remedy(&self.route) {
            line.msg += &format!(": {remedy}");
            line.fields.insert("remedy", json!(remedy));
        }

        let label = match line.level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warning",
            LogLevel::Error => "error",
        };
        let text = match (self.format, line.fields.get("term").and_then(Value::as_u64)) {
            // Serialization cannot fail, because all keys are strings.
            (Some(LogFormat::Json), _) => serde_json::to_string(&line).unwrap_or_default(),
            // The fields are for programs. They repeat what the message says.
            (Some(LogFormat::Text), _) => {
                format!("{} {label}: {}", self.timestamp(&line), line.msg)
            }
            (None, Some(term)) => {
                let leader = line.text_of("leader").map(Into::into);
                json!(LeaderNotice { leader, term, text: line.msg }).to_string()
            }
            (None, None) if line.level == LogLevel::Warn => format!("{label}: {}", line.msg),
            (None, None) => line.msg,
        };
        // Names that come from clients or peers may contain control characters. The JSON encoder
        // has already escaped them.
        if self.format == Some(LogFormat::Json) { text } else { escaped(&text).into_owned() }
    }
}

/// Writes with a single call, so that the text is not interleaved with other output.
fn write_to_stderr(text: &str) {
    // There is no other place to report that standard error has failed.
    let _written = io::stderr().write_all(text.as_bytes());
}

fn with_milliseconds<S: Serializer>(time: &Timestamp, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{time:.3}"))
}

impl LogLine {
    /// Creates a line with the current time.
    pub(super) fn new(level: LogLevel, message: &str) -> Self {
        let ts = Timestamp::now();
        Self { level, ts, msg: escaped(message).into_owned(), fields: BTreeMap::new() }
    }

    fn text_of(&self, field: &str) -> Option<&str> {
        self.fields.get(field)?.as_str()
    }

    /// Expands the `remedy` field into the command or flag that fixes the problem.
    fn remedy(&self, route: &Route) -> Option<String> {
        let field = |name| self.text_of(name).unwrap_or_default();
        let server = field("server");
        Some(match field("remedy") {
            "bind" => route.bind_option(server),
            "change_address" => format!(
                "raft member update '{}' '{}' {}",
                field("member"),
                self.text_of("server").unwrap_or("NEW ADDRESS"),
                route.endpoints_option("ADDRESS OF A MEMBER")
            ),
            "init" => init_or_join(server, None),
            "join" => how_to_join(None),
            "add_member" => add_command(server, field("contact"), route),
            "replace_member" => replace_command(field("replaces"), server, field("contact"), route),
            "resync" => resync_command(server, "ADDRESS OF ANOTHER MEMBER", route),
            _ => return None,
        })
    }
}
