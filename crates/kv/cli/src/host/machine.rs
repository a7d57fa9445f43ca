//! Helpers for measuring this process's CPU time and for spawning threads.

use std::thread;
use std::time::Duration;

use crate::errors::Problem;

/// Returns the total CPU time that all threads of this process have used.
pub fn processor_time() -> Duration {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    spent.try_into().unwrap_or_default()
}

/// Spawns a detached thread with the given name.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), Problem> {
    thread::Builder::new()
        .name(name.into())
        .spawn(work)
        .map_err(|error| Problem::of_thread(&error))?;
    Ok(())
}
