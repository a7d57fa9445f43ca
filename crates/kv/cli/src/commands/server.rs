//! Runs a server in this process. `raft server`, `raft etcd` and the classic flags all end up here.
//!
//! The server itself is a [`Service`]. This module adds the parts that belong to the process:
//! logging to standard error, printing the state machine's output to standard output, signal
//! handling, the open-file limit and the exit code.

pub mod api;
pub(crate) mod args;
mod audit_log;
mod config;
pub(crate) mod errors;
mod joining;
pub(crate) mod log;
pub(crate) mod log_file;
mod notices;
pub(crate) mod peers;
mod show;
mod stdin;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::{process, thread};

use raftwright_server::{Config, Hooks, PeerAuth, Service, StopHandle};

use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment::ignored_variables;
use crate::host::signals;
use crate::output::Printer;
use crate::route::Route;
use args::ServerArgs;
use audit_log::AuditSettings;
use errors::service_problem;
use log::{Log, LogFormat, LogOutput};
use notices::Notices;

/// The default limit on the output of the `print` message when standard output is a terminal, in
/// bytes.
pub const PRINT_BYTES_ON_TERMINAL: u64 = 4096;

/// The settings that apply to the server's process, as opposed to the server's own [`Config`].
pub(crate) struct ServerProcess {
    log: Log,
    audit: AuditSettings,
    /// Prints the state machine's output, such as that of the `print` message. If this is `None`,
    /// that output goes to the log.
    output: Option<Printer>,
    /// Whether `raft dev` started this server. If so, the server reads fault injection commands
    /// from standard input, and exits when standard input is closed.
    until_stdin_closes: bool,
}

impl ServerArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let mut notes = ignored_variables(&(context.definition)());
        let config = self.config(context, &mut notes);
        ServerProcess::new(&self, Route::default(), context).run(config, &notes)
    }
}

impl ServerProcess {
    /// Creates the process settings. `route` determines which flags appear in hints.
    pub(crate) fn new(args: &ServerArgs, route: Route, context: &Context) -> Self {
        // Containers and service managers merge standard output and standard error into one log. If
        // the log is JSON, the output must therefore become part of it.
        let is_json = args.options.log_format == Some(LogFormat::Json) && !args.is_classic;
        Self {
            log: Log::new(args, route, context.output),
            audit: AuditSettings::of(&args.options),
            output: (!is_json || context.output.format.is_json()).then_some(context.output),
            until_stdin_closes: args.until_stdin_closes,
        }
    }

    /// Sends the log, including the state machine's output, to `outputs` instead of standard error.
    pub(crate) fn with_log_outputs(mut self, outputs: Vec<LogOutput>) -> Self {
        if !outputs.is_empty() {
            self.log.outputs = outputs;
        }
        Self { output: None, ..self }
    }

    /// Runs the server until it is stopped or fails. `notes` are messages about the settings, and
    /// are logged first.
    ///
    /// If `config` is an error, that error is also written to the log, because log collectors
    /// expect every line to have the same format.
    pub(crate) fn run(
        mut self,
        config: Result<Config, Problem>,
        notes: &[String],
    ) -> Result<(), Problem> {
        // If the server has no cluster secret, commands can only reach it at its client URL, so
        // hints must use that URL.
        if let Ok(config) = &config
            && !matches!(config.peer_auth, PeerAuth::Secret)
            && config.secret.is_empty()
            && let Some(url) = config.client_url()
        {
            self.log.route.set_own_url(&config.address, &url);
        }
        if let Err(problem) = self.log.open_files() {
            return exit_with_problem(problem, self.log);
        }
        let notices = Notices::start(self.log.clone())?;
        for note in notes {
            notices.note(note);
        }
        let served = config.and_then(|config| self.serve(&config, &notices));
        notices.flush();
        served.or_else(|problem| exit_with_problem(problem, self.log))
    }

    fn serve(&self, config: &Config, notices: &Notices) -> Result<(), Problem> {
        tracing::subscriber::set_global_default(notices.clone())
            .map_err(|error| Problem::new(Exit::Io, format!("cannot set up logging: {error}")))?;
        raftwright::raise_open_files_limit();
        let faults = if self.until_stdin_closes { Some(stdin::follow_parent()?) } else { None };

        let stop = StopHandle::default();
        let has_node = Arc::new(AtomicBool::new(false));
        stop_on_signal(stop.clone(), Arc::clone(&has_node), notices.clone())?;

        let output = self.output;
        let route = self.log.route.clone();
        let log = notices.clone();
        let hooks = Hooks {
            stop,
            lines: Some(Box::new(move |line| match output {
                Some(output) => show::show_line(&line, &output),
                None => {
                    log.output_line(line.index.0, &show::text_for_log(&line));
                    Ok(())
                }
            })),
            routes: Some(Box::new(|source| api::routes(source, route))),
            on_node_start: Some(Box::new(move |node| {
                has_node.store(true, Ordering::Relaxed);
                if let Some(faults) = &faults {
                    stdin::attach_node(faults, node);
                }
            })),
        };
        let audit_log = self.audit.start()?;
        let mut audited = config.clone();
        audited.api.audit_log.clone_from(&audit_log);
        let result = Service::start_with(audited, hooks).and_then(Service::wait);
        if audit_log.is_some_and(|log| !log.close(notices::FLUSH_TIMEOUT)) {
            notices
                .note("warning: the last lines of the audit log are lost, because its disk hangs");
        }
        result.map_err(|error| service_problem(error, config, &self.log.route))
    }
}

/// Logs the server's fatal error and exits the process. The error is written on a separate thread,
/// so that the process exits even if standard error is blocked.
fn exit_with_problem(problem: Problem, log: Log) -> Result<(), Problem> {
    let (reported, wait) = mpsc::channel::<()>();
    let error = problem.clone();
    let report = move || {
        log.write_problem(error);
        drop(reported);
    };
    if thread::Builder::new().name("last-error".into()).spawn(report).is_err() {
        return Err(problem);
    }
    // Exit even if standard error is blocked. The exit code still reports the failure.
    let _reported_or_late = wait.recv_timeout(notices::FLUSH_TIMEOUT);
    process::exit(problem.exit.code().into())
}

/// Installs the signal handler. The first signal stops the server gracefully, which includes
/// transferring leadership. A second signal exits immediately. That is safe because the server
/// tolerates a crash at any point.
fn stop_on_signal(
    stop: StopHandle,
    has_node: Arc<AtomicBool>,
    notices: Notices,
) -> Result<(), Problem> {
    signals::watch_signals(move |number| {
        if number > 1 {
            process::exit(Exit::Interrupted.code().into());
        }
        if !has_node.load(Ordering::Relaxed) {
            // The node has not started, so there is no leadership to transfer. Do not wait, because
            // one step of an import or a recovery can take many minutes.
            process::exit(0);
        }
        notices.note("stopping; send a second signal to exit immediately");
        stop.stop();
    })
}
