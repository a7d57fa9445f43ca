//! The two threads that run a node's event loop and its state machine.
//!
//! Most state machine commands take microseconds, so a dedicated thread for them would mainly add
//! context switches. But if they ran inside the event loop, one slow command would stop the
//! heartbeats and cost the leader its leadership.
//!
//! Two threads therefore share the work. One thread drives the event loop, and pauses it in each
//! cycle to run the state machine's job before the loop writes to the sockets. The other thread is
//! a watchdog. It checks on the job every quarter of a heartbeat interval, and takes over the event
//! loop if it sees the same job twice. With a heartbeat interval of 100 ms:
//!
//! ```text
//!   0 ms  B checks and finds that jobs are finishing quickly
//!   5 ms  A pauses the event loop and starts a slow job
//!  25 ms  B sees that a new job has started since its last check
//!  50 ms  B sees that the same job is still running, and takes over the event loop
//! 900 ms  A finishes the job, sends the result as an event, and becomes the watchdog
//! ```
//!
//! A slow command thus delays heartbeats and votes by at most half a heartbeat interval.

use std::future::poll_fn;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use raftwright_replica::replica::{MachineJob, MachineResult};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::event::ReactorEvent;
use crate::threads::{DetachedRuntime, lock};
use crate::{Failure, notice};

/// The result of a node that has stopped, or `None` while it is still running.
pub(crate) type End = Option<Result<(), Failure>>;

/// The event loop of a node, with the runtime that polls its sockets and timers.
struct EventLoop {
    runtime: DetachedRuntime,
    node: Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>,
}

/// A mailbox between the event loop and the thread that drives it. The loop puts a state machine
/// job in, and the thread replaces the job with its result.
#[derive(Debug, Default)]
pub(crate) struct JobSlot(Mutex<SlotState>);

#[derive(Debug, Default)]
enum SlotState {
    #[default]
    Empty,
    /// A job to run, and the channel for its result in case the other thread takes over the event
    /// loop.
    Job(Box<MachineJob>, UnboundedSender<ReactorEvent>),
    Done(Box<MachineResult>),
}

/// The reason why the event loop returned control to its thread.
enum Pause {
    Ended(Result<(), Failure>),
    Job(Box<MachineJob>, UnboundedSender<ReactorEvent>),
}

/// State that the two threads share.
struct NodeThreads {
    state: Mutex<TurnState>,
    changed: Condvar,
    slot: Arc<JobSlot>,
    end: watch::Sender<End>,
    /// How often the watchdog checks for a slow job. It takes over the event loop when a job has
    /// run for between one and two times this long.
    time_limit: Duration,
}

#[derive(Default)]
struct TurnState {
    /// The event loop, parked here while its thread runs a state machine job.
    paused: Option<Box<EventLoop>>,
    /// Number of jobs started so far. The watchdog uses it to tell whether a job is new.
    jobs_started: u64,
    /// Set while the watchdog is waiting without a timeout. The next job must then wake it.
    is_asleep: bool,
    has_ended: bool,
}

impl JobSlot {
    /// Pauses the event loop so that the current thread can run a state machine job, and returns
    /// the job's result.
    ///
    /// Returns `None` if the job was slow and the other thread took over the event loop. The result
    /// then arrives later as [`ReactorEvent::MachineDone`].
    pub(crate) async fn run(
        &self,
        job: Box<MachineJob>,
        events: &UnboundedSender<ReactorEvent>,
    ) -> Option<Box<MachineResult>> {
        *lock(&self.0) = SlotState::Job(job, events.clone());
        let mut is_first = true;
        // Return `Pending` once, so that `EventLoop::run_until_pause` takes the job from the slot.
        poll_fn(|_| if mem::take(&mut is_first) { Poll::Pending } else { Poll::Ready(()) }).await;
        match mem::take(&mut *lock(&self.0)) {
            SlotState::Done(result) => Some(result),
            SlotState::Empty | SlotState::Job(..) => None,
        }
    }
}

impl EventLoop {
    /// Runs the event loop until it finishes or has a job for the state machine.
    fn run_until_pause(&mut self, slot: &JobSlot) -> Pause {
        let Self { runtime, node } = self;
        runtime.get().block_on(poll_fn(|context| match node.as_mut().poll(context) {
            Poll::Ready(end) => Poll::Ready(Pause::Ended(end)),
            Poll::Pending => match mem::take(&mut *lock(&slot.0)) {
                SlotState::Job(job, events) => Poll::Ready(Pause::Job(job, events)),
                SlotState::Empty | SlotState::Done(_) => Poll::Pending,
            },
        }))
    }
}

impl NodeThreads {
    /// Drives the event loop until the node stops or the other thread takes over.
    fn drive(&self, mut event_loop: Box<EventLoop>) {
        loop {
            let (job, events) = match event_loop.run_until_pause(&self.slot) {
                Pause::Job(job, events) => (job, events),
                Pause::Ended(end) => {
                    // Close the sockets before announcing that the node has stopped.
                    drop(event_loop);
                    return self.end_with(end);
                }
            };

            self.pause(event_loop);
            let result = catch_unwind(AssertUnwindSafe(|| Box::new(job.run())));
            let still_paused = lock(&self.state).paused.take();

            let answer = match (result, still_paused) {
                (Ok(result), Some(paused)) => {
                    event_loop = paused;
                    *lock(&self.slot.0) = SlotState::Done(result);
                    continue;
                }
                (Err(_), Some(paused)) => {
                    drop(paused);
                    return self.end_with(Err(Failure::for_panicked_thread()));
                }
                // The other thread has taken over the event loop.
                (Ok(result), None) => ReactorEvent::MachineDone(result),
                (Err(_), None) => {
                    ReactorEvent::WorkFailed { failure: Failure::for_panicked_thread() }
                }
            };
            // The node may have stopped already.
            let _sent = events.send(answer);
            return;
        }
    }

    /// Parks the event loop before this thread runs a job, so that the other thread can take it
    /// over if the job is slow.
    fn pause(&self, event_loop: Box<EventLoop>) {
        let mut state = lock(&self.state);
        state.paused = Some(event_loop);
        state.jobs_started += 1;
        if mem::take(&mut state.is_asleep) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Acts as the watchdog: waits until a job has run for too long, and returns the parked event
    /// loop. Returns `None` when the node has stopped.
    fn wait_for_slow_job(&self) -> Option<Box<EventLoop>> {
        let mut state = lock(&self.state);
        let mut jobs_seen = 0;
        while !state.has_ended {
            if state.jobs_started != jobs_seen {
                // While jobs keep arriving, poll once per `time_limit` instead of being woken for
                // each job.
                jobs_seen = state.jobs_started;
                let waited = self.changed.wait_timeout(state, self.time_limit);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
            } else if let Some(event_loop) = state.paused.take() {
                // The job that was seen at the last poll is still running.
                return Some(event_loop);
            } else {
                // No job has started since the last poll. Sleep until the next job wakes this
                // thread.
                state.is_asleep = true;
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
        None
    }

    /// Publishes the node's final result and tells both threads to exit.
    fn end_with(&self, end: Result<(), Failure>) {
        lock(&self.state).has_ended = true;
        self.changed.notify_all();
        self.end.send_replace(Some(end));
    }

    /// Runs one of the two threads. The first thread starts with the event loop, and the second
    /// starts as the watchdog.
    fn run(&self, mut event_loop: Option<Box<EventLoop>>) {
        while let Some(driven) = event_loop.take().or_else(|| self.wait_for_slow_job()) {
            if catch_unwind(AssertUnwindSafe(|| self.drive(driven))).is_err() {
                self.end_with(Err(Failure::for_panicked_thread()));
            }
        }
    }
}

/// Starts the two threads that run a node. The returned channel receives the node's result when it
/// stops.
///
/// # Errors
/// Fails if the runtime or a thread cannot be created.
pub(crate) fn start(
    slot: Arc<JobSlot>,
    heartbeat: Duration,
    node: impl Future<Output = Result<(), Failure>> + Send + 'static,
) -> std::io::Result<watch::Receiver<End>> {
    let event_loop =
        Box::new(EventLoop { runtime: DetachedRuntime::with_log_context()?, node: Box::pin(node) });
    let (end, ended) = watch::channel(None);
    let threads = Arc::new(NodeThreads {
        state: Mutex::default(),
        changed: Condvar::new(),
        slot,
        end,
        time_limit: heartbeat / 4,
    });

    let second = Arc::clone(&threads);
    notice::spawn("raft-2", move || second.run(None))?;
    let first = Arc::clone(&threads);
    if let Err(error) = notice::spawn("raft", move || first.run(Some(event_loop))) {
        // Stop the second thread, which would otherwise wait forever.
        threads.end_with(Ok(()));
        return Err(error);
    }
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::FailureClass;

    #[tokio::test]
    async fn an_event_loop_that_panics_stops_the_node() {
        let node = async { panic!("a bug") };
        let mut ended = start(Arc::default(), Duration::from_millis(100), node).unwrap();
        let end = timeout(Duration::from_secs(60), ended.wait_for(Option::is_some)).await;
        let end = end.expect("the node stops").unwrap().clone();
        assert_eq!(end.unwrap().unwrap_err().class, FailureClass::Panicked);
    }
}
