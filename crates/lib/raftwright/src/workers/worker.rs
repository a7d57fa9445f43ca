//! A generic worker thread. It runs jobs one at a time and sends their results to the reactor (the
//! node's event loop).

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc;

use tokio::sync::mpsc::UnboundedSender;

use crate::event::ReactorEvent;
use crate::threads::JoinOnDrop;
use crate::{Failure, notice};

/// Handle to a worker thread. Dropping it waits until the submitted jobs have finished.
#[derive(Debug)]
pub(crate) struct Worker<Job> {
    jobs: mpsc::Sender<Job>,
    _thread: JoinOnDrop,
}

impl<Job: Send + 'static> Worker<Job> {
    /// Starts a thread that calls `work` for each job and sends any resulting event to `answers`.
    pub(crate) fn start(
        name: &str,
        answers: UnboundedSender<ReactorEvent>,
        mut work: impl FnMut(Job) -> Option<ReactorEvent> + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, submitted) = mpsc::channel();
        let run = move || {
            let run_jobs = || {
                for job in &submitted {
                    let Some(result) = work(job) else { continue };
                    if answers.send(result).is_err() {
                        return;
                    }
                }
            };
            if catch_unwind(AssertUnwindSafe(run_jobs)).is_err() {
                // Tell the reactor, if it is still running, because the submitted jobs will never
                // complete.
                let failure = Failure::for_panicked_thread();
                let _sent = answers.send(ReactorEvent::WorkFailed { failure });
            }
        };
        let thread = notice::spawn(name, run)?;
        Ok(Self { jobs, _thread: JoinOnDrop(Some(thread)) })
    }

    /// Queues a job for the thread.
    pub(crate) fn submit(&self, job: Job) {
        // This fails only if the thread has panicked, which it reports itself, or if the reactor
        // has stopped.
        let _sent = self.jobs.send(job);
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::FailureClass;

    #[test]
    fn a_job_that_panics_is_reported_as_a_failure() {
        let (answers, mut events) = unbounded_channel();
        let worker = Worker::start("worker", answers, |()| panic!("a bug")).unwrap();
        worker.submit(());
        let Some(ReactorEvent::WorkFailed { failure }) = events.blocking_recv() else {
            panic!("the reactor would wait for the job forever");
        };
        assert_eq!(failure.class, FailureClass::Panicked);
    }
}
