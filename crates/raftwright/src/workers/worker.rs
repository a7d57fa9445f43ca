//! A thread that runs jobs for the reactor, one after another, and sends back the results.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

use tokio::sync::mpsc::UnboundedSender;

use crate::Failure;
use crate::event::ReactorEvent;
use crate::threads::JoinOnDrop;

/// Handle of a thread that runs jobs for the reactor. Dropping it waits for the submitted jobs.
#[derive(Debug)]
pub(crate) struct Worker<Job> {
    jobs: mpsc::Sender<Job>,
    _thread: JoinOnDrop,
}

impl<Job: Send + 'static> Worker<Job> {
    /// Starts the thread. The result of `work` for each job is sent to the reactor. `work` may also
    /// take jobs that were submitted meanwhile.
    pub(crate) fn start(
        name: &str,
        answers: UnboundedSender<ReactorEvent>,
        mut work: impl FnMut(Job, &mpsc::Receiver<Job>) -> Option<ReactorEvent> + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, submitted) = mpsc::channel();
        let run = move || {
            let run_jobs = || {
                for job in &submitted {
                    let Some(result) = work(job, &submitted) else { continue };
                    if answers.send(result).is_err() {
                        return;
                    }
                }
            };
            if catch_unwind(AssertUnwindSafe(run_jobs)).is_err() {
                // Submitted jobs will never be answered. The reactor may have ended.
                let failure = Failure::for_panicked_thread();
                let _sent = answers.send(ReactorEvent::WorkFailed { failure });
            }
        };
        let thread = std::thread::Builder::new().name(name.into()).spawn(run)?;
        Ok(Self { jobs, _thread: JoinOnDrop(Some(thread)) })
    }

    /// Queues a job for the thread.
    pub(crate) fn submit(&self, job: Job) {
        // The thread ends only after this end is dropped.
        let _sent = self.jobs.send(job);
    }
}
