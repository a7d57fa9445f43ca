//! A history of concurrent client operations: their invocations and responses, in the order in
//! which they happened. A history is the input of the linearizability checker.

/// The point in a history at which an invocation or a response happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Moment {
    /// Position among all events of the history. The order of events depends only on this field.
    pub position: u64,
    /// Clock time, used only for display.
    pub time: u64,
}

/// Outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationOutcome<O> {
    /// The operation took effect between its invocation and its response.
    Ok {
        /// When the client received the response.
        at: Moment,
        /// The response.
        output: O,
    },
    /// The operation certainly had no effect, and never will.
    Failed {
        /// When the client received the error.
        at: Moment,
    },
    /// The operation may take effect at any time after its invocation, or never.
    Unknown,
}

/// An operation that a client invoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// The client that invoked the operation. A client may have several operations in progress.
    pub client: u64,
    /// Input of the operation.
    pub input: I,
    /// When the operation was invoked.
    pub called: Moment,
    /// Outcome of the operation.
    pub outcome: OperationOutcome<O>,
}

/// A list of operations in the order of their invocations.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<I, O> {
    operations: Vec<Operation<I, O>>,
    events: u64,
}

impl<I, O> Operation<I, O> {
    /// Returns the moment and the output of the response, if the operation succeeded.
    pub const fn answer(&self) -> Option<(Moment, &O)> {
        match &self.outcome {
            OperationOutcome::Ok { at, output } => Some((*at, output)),
            OperationOutcome::Failed { .. } | OperationOutcome::Unknown => None,
        }
    }

    /// Returns the moment at which the client learned the outcome, if it did.
    pub const fn ended(&self) -> Option<Moment> {
        match self.outcome {
            OperationOutcome::Ok { at, .. } | OperationOutcome::Failed { at } => Some(at),
            OperationOutcome::Unknown => None,
        }
    }

    /// Returns `true` if the operation certainly had no effect.
    pub const fn has_failed(&self) -> bool {
        matches!(self.outcome, OperationOutcome::Failed { .. })
    }
}

impl<I, O> Default for History<I, O> {
    fn default() -> Self {
        Self { operations: Vec::new(), events: 0 }
    }
}

impl<I, O> History<I, O> {
    /// Records an invocation and returns the number of the operation. The outcome is unknown until
    /// [`Self::ok`] or [`Self::failed`] records it.
    pub fn call(&mut self, client: u64, time: u64, input: I) -> usize {
        let (called, outcome) = (self.moment(time), OperationOutcome::Unknown);
        self.operations.push(Operation { client, input, called, outcome });
        self.operations.len() - 1
    }

    /// Records the response to an operation that succeeded.
    pub fn ok(&mut self, operation: usize, time: u64, output: O) {
        let at = self.moment(time);
        self.end(operation, OperationOutcome::Ok { at, output });
    }

    /// Records that an operation certainly had no effect.
    pub fn failed(&mut self, operation: usize, time: u64) {
        let at = self.moment(time);
        self.end(operation, OperationOutcome::Failed { at });
    }

    fn moment(&mut self, time: u64) -> Moment {
        self.events += 1;
        Moment { position: self.events, time }
    }

    fn end(&mut self, operation: usize, outcome: OperationOutcome<O>) {
        let operation = &mut self.operations[operation];
        assert!(
            matches!(operation.outcome, OperationOutcome::Unknown),
            "an operation must complete only once"
        );
        operation.outcome = outcome;
    }

    /// Returns all operations in the order of their invocations.
    #[must_use]
    pub fn operations(&self) -> &[Operation<I, O>] {
        &self.operations
    }

    /// Returns the number of operations.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.operations.len()
    }

    /// Returns `true` if there are no operations.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Creates a history from operations that already have their moments. The operations must be
    /// sorted by invocation.
    #[must_use]
    pub fn of(operations: Vec<Operation<I, O>>) -> Self {
        let ends = operations.iter().map(|one| one.ended().unwrap_or(one.called).position);
        let events = ends.max().unwrap_or_default();
        assert!(operations.is_sorted_by_key(|operation| operation.called));
        Self { operations, events }
    }
}

impl<I: Clone, O: Clone> History<I, O> {
    /// Returns the history as it was at this position. Operations that were invoked later are
    /// omitted, and operations that completed later have an unknown outcome.
    #[must_use]
    pub fn until(&self, position: u64) -> Self {
        let early = self.operations.iter().filter(|one| one.called.position <= position);
        let known = |operation: &Operation<I, O>| {
            let mut operation = operation.clone();
            if operation.ended().is_some_and(|at| at.position > position) {
                operation.outcome = OperationOutcome::Unknown;
            }
            operation
        };
        Self::of(early.map(known).collect())
    }
}
