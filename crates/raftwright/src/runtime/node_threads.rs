//! The two threads that run a node.
//!
//! One of them drives the event loop. In each cycle of the loop it also runs the functions of the
//! state machine, before it writes to the sockets, so that a fast command costs no switch between
//! threads. If such a function takes longer than a quarter of the heartbeat interval, the other thread
//! takes over the event loop. So a slow command delays heartbeats and votes by at most half a heartbeat
//! interval.

use std::future::poll_fn;
use std::mem;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use raftwright_server::replica::{MachineJob, MachineResult};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use crate::Failure;
use crate::event::ReactorEvent;
use crate::notice;
use crate::threads::{DetachedRuntime, lock};

/// Result of a node that has ended; `None` while it runs.
pub(crate) type End = Option<Result<(), Failure>>;

/// The event loop of a node, with the runtime that polls its sockets and timers.
struct EventLoop {
    runtime: DetachedRuntime,
    node: Pin<Box<dyn Future<Output = Result<(), Failure>> + Send>>,
}

/// Place at which the event loop leaves work for the state machine, and finds the result.
#[derive(Debug, Default)]
pub(crate) struct JobSlot(Mutex<SlotState>);

#[derive(Debug, Default)]
enum SlotState {
    #[default]
    Empty,
    /// Work, and the channel for the result if another thread has taken over the event loop.
    Job(Box<MachineJob>, UnboundedSender<ReactorEvent>),
    Done(Box<MachineResult>),
}

/// Reason why the event loop returns control to its thread.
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
    /// Time that a function of the state machine may take before the other thread takes over the event
    /// loop; at most twice as long.
    time_limit: Duration,
}

#[derive(Default)]
struct TurnState {
    /// The event loop, while its thread works for the state machine.
    paused: Option<Box<EventLoop>>,
    /// Number of jobs that were started.
    jobs_started: u64,
    /// The other thread waits without a time limit.
    is_asleep: bool,
    has_ended: bool,
}

impl JobSlot {
    /// Lets this thread run a job of the state machine. Returns the result; `None` if the other
    /// thread has taken over the event loop meanwhile. Then the result arrives as
    /// [`ReactorEvent::MachineDone`].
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
    /// Runs the event loop until it ends or has work for the state machine.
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
    /// Drives the event loop until the node ends, or until the other thread takes over.
    fn drive(&self, mut event_loop: Box<EventLoop>) {
        loop {
            let (job, events) = match event_loop.run_until_pause(&self.slot) {
                Pause::Job(job, events) => (job, events),
                Pause::Ended(end) => {
                    // Sockets are closed before anybody learns of the end.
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
            // The node may have ended.
            let _sent = events.send(answer);
            return;
        }
    }

    /// Offers the event loop to the other thread, before this one works for the state machine.
    fn pause(&self, event_loop: Box<EventLoop>) {
        let mut state = lock(&self.state);
        state.paused = Some(event_loop);
        state.jobs_started += 1;
        if mem::take(&mut state.is_asleep) {
            drop(state);
            self.changed.notify_one();
        }
    }

    /// Waits until a job of the state machine takes too long, and returns the event loop. Returns
    /// `None` when the node has ended.
    fn wait_for_slow_job(&self) -> Option<Box<EventLoop>> {
        let mut state = lock(&self.state);
        let mut jobs_seen = 0;
        while !state.has_ended {
            if state.jobs_started != jobs_seen {
                // Jobs do not wake this thread while they keep coming: it polls once for each time limit.
                jobs_seen = state.jobs_started;
                let waited = self.changed.wait_timeout(state, self.time_limit);
                state = waited.unwrap_or_else(PoisonError::into_inner).0;
            } else if let Some(event_loop) = state.paused.take() {
                // The job that was seen a while ago is still running.
                return Some(event_loop);
            } else {
                // No job has begun since the last poll. The next one wakes this thread.
                state.is_asleep = true;
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
        None
    }

    /// Publishes the end of the node, and lets both threads end.
    fn end_with(&self, end: Result<(), Failure>) {
        lock(&self.state).has_ended = true;
        self.changed.notify_all();
        self.end.send_replace(Some(end));
    }

    /// Runs one of the two threads. The first one begins with the event loop.
    fn run(&self, mut event_loop: Option<Box<EventLoop>>) {
        while let Some(driven) = event_loop.take().or_else(|| self.wait_for_slow_job()) {
            if catch_unwind(AssertUnwindSafe(|| self.drive(driven))).is_err() {
                self.end_with(Err(Failure::for_panicked_thread()));
            }
        }
    }
}

/// Starts the threads that run a node. The returned value changes when the node ends.
///
/// # Errors
/// The operating system cannot provide a runtime or a thread.
pub(crate) fn start(
    slot: Arc<JobSlot>,
    heartbeat: Duration,
    node: impl Future<Output = Result<(), Failure>> + Send + 'static,
) -> std::io::Result<watch::Receiver<End>> {
    let event_loop = Box::new(EventLoop { runtime: DetachedRuntime::new()?, node: Box::pin(node) });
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
        // The second thread would wait for ever.
        threads.end_with(Ok(()));
        return Err(error);
    }
    Ok(ended)
}
