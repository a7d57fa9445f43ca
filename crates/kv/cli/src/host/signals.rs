//! Handles SIGINT and SIGTERM by calling a function on a dedicated thread.

use std::time::{Duration, Instant};
use std::{process, thread};

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::terminal::restore_terminal;

/// Signals that arrive within this interval count as one signal.
///
/// `timeout` and shells send a signal to both the process and its process group, so the process
/// receives it twice. A user does not press Ctrl-C twice this quickly.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Calls `on_signal` for each SIGINT or SIGTERM, with the number of signals so far (1, 2, 3, ...).
/// After this call, these signals no longer terminate the process.
pub fn watch_signals(mut on_signal: impl FnMut(u32) + Send + 'static) -> Result<(), Problem> {
    let failed = |error| Problem::new(Exit::Io, format!("cannot handle signals: {error}"));
    let runtime = Builder::new_current_thread().enable_io().build().map_err(failed)?;
    let listen = |kind| runtime.block_on(async { signal(kind) }).map_err(failed);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let count = async move {
        let mut number = 0;
        let mut previous: Option<Instant> = None;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if previous.is_none_or(|at| at.elapsed() >= DEBOUNCE) {
                number += 1;
                on_signal(number);
            }
            previous = Some(Instant::now());
        }
    };
    let wait = move || runtime.block_on(count);
    thread::Builder::new().name("signals".into()).spawn::<_, ()>(wait).map_err(failed)?;
    Ok(())
}

/// Calls `stop` on the first signal. Exits the process if `stop` returns `false`, or when a second
/// signal arrives.
pub fn stop_on_signal(stop: impl Fn() -> bool + Send + 'static) -> Result<(), Problem> {
    watch_signals(move |number| {
        if number > 1 || !stop() {
            restore_terminal();
            process::exit(Exit::Interrupted.code().into());
        }
    })
}
