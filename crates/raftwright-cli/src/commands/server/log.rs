//! The lines of a server's log, as text or JSON.

use std::collections::BTreeMap;
use std::io::{self, Write};

use clap::ValueEnum;
use jiff::Timestamp;
use raftwright_server::notice::escaped;
use serde::Serialize;
use serde_json::{Value, json};

use crate::commands::server::args::ServerArgs;
use crate::errors::{
    Problem, add_command, how_to_join, init_or_join, replace_command, resync_command,
    update_command,
};
use crate::local_cluster::LeaderNotice;
use crate::output::Printer;
use crate::route::Route;

// Without a description for each value, the help lists them in one line.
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

/// Writes the log to standard error.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) level: LogLevel,
    /// `None` for a server of `raft dev`, which shows the messages at once, and reads those about the leader.
    pub(super) format: Option<LogFormat>,
    /// The route that the commands in remedies take.
    pub(super) route: Route,
}

/// One message. JSON has the keys of etcd's log.
#[derive(Debug, Serialize)]
pub(super) struct LogLine {
    level: LogLevel,
    ts: String,
    pub(super) msg: String,
    #[serde(flatten)]
    pub(super) fields: BTreeMap<&'static str, Value>,
}

impl Log {
    pub(super) fn new(args: &ServerArgs, route: Route, output: Printer) -> Self {
        if args.until_stdin_closes {
            return Self { level: LogLevel::Info, format: None, route };
        }
        let default = if output.format.is_json() { LogFormat::Json } else { LogFormat::Text };
        let level = args.options.log_level.unwrap_or(LogLevel::Info);
        Self { level, format: Some(args.options.log_format.unwrap_or(default)), route }
    }

    /// Writes a line in one piece. Errors are ignored.
    pub(super) fn write(&self, line: LogLine) {
        let _ = io::stderr().write_all((self.render(line) + "\n").as_bytes());
    }

    /// Writes the error with which the server ends.
    pub(super) fn write_problem(&self, problem: &Problem) {
        let mut line = LogLine::new(LogLevel::Error, &problem.what);
        if self.format == Some(LogFormat::Json) {
            line.fields.insert("error", problem.object()["error"].take());
            return self.write(line);
        }
        if self.format.is_some() {
            let _ = write!(io::stderr(), "{} ", line.ts);
        }
        Printer::default().write_problem(problem);
    }

    pub(super) fn render(&self, mut line: LogLine) -> String {
        let remedy = line.remedy(&self.route);
        line.msg.extend(remedy.iter().map(|remedy| format!(": {remedy}")));
        line.fields.extend(remedy.iter().map(|remedy| ("remedy", json!(remedy))));
        let label = match line.level {
            LogLevel::Debug => "debug",
            LogLevel::Info => "info",
            LogLevel::Warn => "warning",
            LogLevel::Error => "error",
        };
        let text = match (self.format, line.fields.get("term").and_then(Value::as_u64)) {
            (Some(LogFormat::Json), _) => serde_json::to_string(&line).unwrap_or_default(),
            (Some(LogFormat::Text), _) => {
                // A remedy has the fields already, and people copy it up to the end of the line.
                let fields = line.fields.iter().filter(|_| remedy.is_none());
                let fields: String =
                    fields.map(|(name, value)| format!(" {name}={value}")).collect();
                format!("{} {label}: {}{fields}", line.ts, line.msg)
            }
            (None, Some(term)) => {
                let leader = line.text_of("leader").map(Into::into);
                json!(LeaderNotice { leader, term, text: line.msg }).to_string()
            }
            (None, None) if line.level == LogLevel::Warn => format!("{label}: {}", line.msg),
            (None, None) => line.msg,
        };
        // Names from outside may have control characters. JSON has its own escapes.
        if self.format == Some(LogFormat::Json) { text } else { escaped(&text).into_owned() }
    }
}

impl LogLine {
    /// Creates a line with the current time.
    pub(super) fn new(level: LogLevel, message: &str) -> Self {
        let ts = format!("{:.3}", Timestamp::now());
        Self { level, ts, msg: escaped(message).into_owned(), fields: BTreeMap::new() }
    }

    fn text_of(&self, field: &str) -> Option<&str> {
        self.fields.get(field)?.as_str()
    }

    /// Returns the command or the flag that solves the problem.
    fn remedy(&self, route: &Route) -> Option<String> {
        let field = |name| self.text_of(name).unwrap_or_default();
        let server = field("server");
        Some(match field("remedy") {
            "bind" => route.bind_option(server),
            "change_address" => update_command(
                field("member"),
                self.text_of("server").unwrap_or("NEW ADDRESS"),
                route,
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
