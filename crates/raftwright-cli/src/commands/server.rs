//! Runs a server in this process, whichever command line has configured it.
//!
//! The server itself is a [`Service`]. This module adds what belongs to the process: the log on standard error, the output on
//! standard output, signals, the limit on open files, and the exit code.

pub mod api;
pub(crate) mod args;
mod config;
mod errors;
mod joining;
pub(crate) mod log;
mod notices;
pub(crate) mod peers;
mod show;
mod stdin;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{process, thread};

use raftwright_service::{Config, Hooks, PeerAuth, Service, StopHandle};

use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment::ignored_variables;
use crate::host::signals;
use crate::output::{Format, Printer};
use crate::route::Route;
use args::ServerArgs;
use errors::service_problem;
use log::{Log, LogFormat};
use notices::Notices;

/// Default number of bytes that `print` shows on a terminal.
pub const PRINT_BYTES_ON_TERMINAL: u64 = 4096;

/// Maximum time to write the last error, in case standard error is blocked.
const LAST_ERROR_TIMEOUT: Duration = Duration::from_secs(1);

/// What a command line says about the process of a server, as opposed to the [`Config`] of the server.
pub(crate) struct ServerProcess {
    log: Log,
    /// Writes the lines of `print` and `count`.
    output: Printer,
    /// Ends with its standard input, and takes faults from there.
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
    /// `route` decides which flags the hints name.
    pub(crate) fn new(args: &ServerArgs, route: Route, context: &Context) -> Self {
        // Containers and service managers collect both streams as one log.
        let is_json = args.options.log_format == Some(LogFormat::Json) && !args.keeps_output_format;
        Self {
            log: Log::new(args, route, context.output),
            output: if is_json { Printer { format: Format::Jsonl } } else { context.output },
            until_stdin_closes: args.until_stdin_closes,
        }
    }

    /// Runs a server until it is stopped, or must stop. The log begins with `notes`, which are about the settings. If there is
    /// no `config`, its error goes to the log too, because whoever collects the log expects one format.
    pub(crate) fn run(
        mut self,
        config: Result<Config, Problem>,
        notes: &[String],
    ) -> Result<(), Problem> {
        // Without a secret, commands reach the server only at its client URL, so the hints must name that.
        if let Ok(config) = &config
            && !matches!(config.peer_auth, PeerAuth::Secret)
            && config.secret.is_empty()
            && let Some(url) = config.client_url()
        {
            self.log.route.set_own_url(&config.address, &url);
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
            .map_err(|error| Problem::new(Exit::Io, format!("cannot start the log: {error}")))?;
        raftwright::budget::raise_open_files_limit();
        let faults = if self.until_stdin_closes { Some(stdin::follow_parent()?) } else { None };

        let stop = StopHandle::default();
        let has_node = Arc::new(AtomicBool::new(false));
        stop_on_signal(stop.clone(), Arc::clone(&has_node), notices.clone())?;

        let output = self.output;
        let route = self.log.route.clone();
        let hooks = Hooks {
            stop,
            lines: Some(Box::new(move |line| show::show_line(&line, &output))),
            routes: Some(Box::new(|source| api::routes(source, route))),
            on_node_start: Some(Box::new(move |node| {
                has_node.store(true, Ordering::Relaxed);
                if let Some(faults) = &faults {
                    stdin::give_faults_to(faults, node);
                }
            })),
        };
        let ended = Service::start_with(config.clone(), hooks).and_then(Service::wait);
        ended.map_err(|error| service_problem(error, config, &self.log.route))
    }
}

/// Reports the server's error and ends the process, even if standard error is blocked.
fn exit_with_problem(problem: Problem, log: Log) -> Result<(), Problem> {
    let (reported, wait) = mpsc::channel::<()>();
    let error = problem.clone();
    let report = move || {
        log.write_problem(&error);
        drop(reported);
    };
    if thread::Builder::new().name("last-error".into()).spawn(report).is_err() {
        return Err(problem);
    }
    let _reported_or_late = wait.recv_timeout(LAST_ERROR_TIMEOUT);
    process::exit(problem.exit.code().into())
}

/// Stops the server on the first signal, after handing over leadership, and ends the process on the
/// second. An immediate end is safe, as a power cut is.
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
            // There is nothing to hand over yet, and one step of an import or a recovery may take many minutes.
            process::exit(0);
        }
        notices.note("stopping; a second signal stops at once");
        stop.stop();
    })
}
