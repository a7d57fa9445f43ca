//! The CPU time and the threads of this process.

use std::thread;
use std::time::Duration;

use crate::errors::Problem;

/// Returns the processor time that this process has used, all threads together.
pub fn processor_time() -> Duration {
    let spent = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    spent.try_into().unwrap_or_default()
}

/// Starts a thread for which nobody waits.
pub fn spawn_thread(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), Problem> {
    let spawned = thread::Builder::new().name(name.into()).spawn(work);
    spawned.map(drop).map_err(|error| Problem::of_thread(&error))
}
