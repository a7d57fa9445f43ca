//! A thread that runs jobs for the reactor, one after another, and sends back the results.

use std::io;
use std::sync::mpsc;

use tokio::sync::mpsc::UnboundedSender;

use crate::Failure;
use crate::runtime::incoming::ReactorEvent;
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
            let watch = WorkerPanicGuard(answers);
            while let Ok(job) = submitted.recv() {
                if let Some(answer) = work(job, &submitted)
                    && watch.0.send(answer).is_err()
                {
                    return;
                }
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

/// Reports a panic of a worker thread to the reactor, because submitted jobs will never be
/// answered.
struct WorkerPanicGuard(UnboundedSender<ReactorEvent>);

impl Drop for WorkerPanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The reactor may have ended.
            let _sent =
                self.0.send(ReactorEvent::WorkFailed { failure: Failure::for_panicked_thread() });
        }
    }
}
