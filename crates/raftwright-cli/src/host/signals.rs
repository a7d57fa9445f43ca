//! SIGINT and SIGTERM, delivered as calls of a function on a separate thread.

use std::time::{Duration, Instant};
use std::{process, thread};

use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::terminal::restore_terminal;

/// Maximum time between two signals that count as one. `timeout` and shells signal both a process
/// and its group, so that it receives the signal twice. No user presses Ctrl-C twice that fast.
const SAME: Duration = Duration::from_millis(200);

/// Calls `on_signal` with 1, 2, 3... as interrupt and termination signals arrive. They no longer
/// end the process by themselves.
pub fn watch_signals(mut on_signal: impl FnMut(u32) + Send + 'static) -> Result<(), Problem> {
    let failed = |error| Problem::new(Exit::Io, format!("cannot handle signals: {error}"));
    let runtime = Builder::new_current_thread().enable_io().build().map_err(failed)?;
    let listen = |kind| runtime.block_on(async { signal(kind) }).map_err(failed);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let count = async move {
        let mut number = 0;
        let mut before = None;
        loop {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            if before.is_none_or(|before: Instant| before.elapsed() >= SAME) {
                number += 1;
                on_signal(number);
            }
            before = Some(Instant::now());
        }
    };
    let wait = move || runtime.block_on(count);
    thread::Builder::new().name("signals".into()).spawn::<_, ()>(wait).map(drop).map_err(failed)
}

/// Calls `stop` on the first signal. Ends the program if that returns `false`, and on the second signal.
pub fn stop_on_signal(stop: impl Fn() -> bool + Send + 'static) -> Result<(), Problem> {
    watch_signals(move |number| {
        if number > 1 || !stop() {
            restore_terminal();
            process::exit(Exit::Interrupted.code().into());
        }
    })
}
