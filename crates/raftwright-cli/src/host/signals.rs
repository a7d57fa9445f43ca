//! SIGINT and SIGTERM, delivered as calls of a function on a separate thread.

use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::errors::Problem;
use crate::exit::Exit;

/// Maximum time between two signals that count as one. `timeout` and shells signal both a process
/// and its group, so that it receives the signal twice. No user presses Ctrl-C twice that fast.
const SAME: Duration = Duration::from_millis(200);

/// Calls `on_signal` with 1, 2, 3... as interrupt and termination signals arrive. They no longer
/// end the process by themselves.
pub fn watch_signals(mut on_signal: impl FnMut(u32) + Send + 'static) -> Result<(), Problem> {
    let failed = |error| Problem::new(Exit::Io, format!("cannot handle signals: {error}"));
    let runtime = Builder::new_current_thread().enable_io().build().map_err(failed)?;
    let listen = |kind| runtime.block_on(async { signal(kind) }).map_err(failed);
    let (interrupt, terminate) =
        (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let wait = move || runtime.block_on(count_signals(interrupt, terminate, &mut on_signal));
    thread::Builder::new().name("signals".into()).spawn(wait).map(drop).map_err(failed)
}

/// Calls `on_signal` for each signal. Two signals in quick succession count as one.
async fn count_signals(
    mut interrupt: Signal,
    mut terminate: Signal,
    on_signal: &mut impl FnMut(u32),
) {
    let (mut number, mut before) = (0, None);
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
}
