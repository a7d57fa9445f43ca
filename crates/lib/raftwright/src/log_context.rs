//! Carries the caller's `tracing` subscriber and span to a node's threads.
//!
//! A process with several nodes tells their messages apart by the span in which it started each
//! node. `tracing` keeps the current span per thread, so every thread of a node enters that span for
//! its whole life. The node's runtimes run only on those threads, so their tasks need nothing more.
//!
//! The application's handles can outlive the node, and reach its thread pools. The pools therefore hold
//! only a [`WeakLogContext`], so that the span closes when the node stops.

use std::cell::Cell;
use std::sync::{Arc, Weak};

use tokio::runtime::Builder;
use tracing::dispatcher::{self, DefaultGuard};
use tracing::span::EnteredSpan;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Span};

/// The subscriber and the span of a thread.
#[derive(Debug)]
pub(crate) struct LogContext {
    /// `None` if there is no subscriber, because the application may still install a global one.
    subscriber: Option<Dispatch>,
    span: Span,
}

/// Keeps the current thread in a [`LogContext`] until it is dropped.
pub(crate) struct Entered {
    /// Dropped first, because leaving a span needs its subscriber.
    _span: EnteredSpan,
    _subscriber: Option<DefaultGuard>,
}

impl LogContext {
    pub(crate) fn current() -> Self {
        let subscriber = dispatcher::get_default(Dispatch::clone);
        let subscriber = Some(subscriber).filter(|it| !it.is::<NoSubscriber>());
        Self { subscriber, span: Span::current() }
    }

    #[must_use]
    pub(crate) fn enter(&self) -> Entered {
        let _subscriber = self.subscriber.as_ref().map(dispatcher::set_default);
        Entered { _span: self.span.clone().entered(), _subscriber }
    }

    pub(crate) fn downgrade(self: &Arc<Self>) -> WeakLogContext {
        WeakLogContext(Arc::downgrade(self))
    }
}

/// A [`LogContext`] that can be entered as long as its owner keeps it.
#[derive(Clone, Debug)]
pub(crate) struct WeakLogContext(Weak<LogContext>);

impl WeakLogContext {
    #[must_use]
    pub(crate) fn enter(&self) -> Option<Entered> {
        Some(self.0.upgrade()?.enter())
    }

    /// Lets the threads that a runtime starts for blocking work enter this context.
    pub(crate) fn extend_to(self, runtime: &mut Builder) {
        thread_local!(static ENTERED: Cell<Option<Entered>> = const { Cell::new(None) });
        runtime.on_thread_start(move || ENTERED.set(self.enter()));
        runtime.on_thread_stop(|| ENTERED.set(None));
    }
}
