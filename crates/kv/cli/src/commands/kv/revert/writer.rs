//! Takes the steps of a plan, each on the condition that no client has changed its key since.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use raftwright::client::Client;
use raftwright_history::{History, Obstacle, Step};
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Outcome, Reason};
use raftwright_store::{Command, Done, Revert, StoreAnswer, StoreRejection};

use super::changed_keys;
use super::plan::Steps;
use super::summary::Summary;
use crate::client::ClientConfig;
use crate::commands::kv::answer::unexpected_answer_problem;
use crate::commands::kv::source::Source;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::signals::stop_on_signal;
use crate::output::progress_line::ProgressLine;
use crate::output::text::format_count;

/// A transaction has at most this many keys and, unless it has only one, this many bytes.
const BATCH_KEYS: usize = 128;
const BATCH_BYTES: usize = 512 * 1024;

/// Once this many keys in a row have not fitted into the store, the others are not tried.
const UNFITTING_MAX: u64 = 16;

pub(super) struct Writer<'a> {
    config: &'a ClientConfig,
    client: Client,
    history: &'a History<'a, Source>,
    revert: Revert,
    /// Whether the cluster has the commands for a revert.
    is_upgraded: bool,
    /// The keys that have changed since the plan, up to the revision `checked_through`.
    changed: BTreeSet<Vec<u8>>,
    checked_through: u64,
    /// The revision after the last transaction.
    revision: u64,
    unfitting: u64,
    is_interrupted: Arc<AtomicBool>,
}

impl<'a> Writer<'a> {
    /// Creates the writer for a plan that has seen the revision `newest`.
    pub(super) fn new(
        config: &'a ClientConfig,
        client: Client,
        history: &'a History<'a, Source>,
        (revert, newest): (Revert, u64),
        is_upgraded: bool,
    ) -> Self {
        Self {
            config,
            client,
            history,
            revert,
            is_upgraded,
            changed: BTreeSet::new(),
            checked_through: newest,
            revision: newest,
            unfitting: 0,
            is_interrupted: Arc::default(),
        }
    }

    /// Makes the first signal end the command only between two transactions.
    pub(super) fn defer_interrupts(&self) -> Result<(), Problem> {
        let is_interrupted = Arc::clone(&self.is_interrupted);
        stop_on_signal(move || !is_interrupted.swap(true, Ordering::Relaxed))
    }

    pub(super) fn repeat_advice(&self) -> String {
        if self.is_upgraded {
            return "repeat the command".into();
        }
        format!(
            "repeat the command with --until-revision {}, because the cluster cannot remember this plan \
             before raft member finish-upgrade",
            self.revert.through
        )
    }

    /// Takes all steps, and returns the revision after the last one.
    pub(super) fn carry_out(
        &mut self,
        steps: Steps,
        summary: &mut Summary<'_>,
    ) -> Result<u64, Problem> {
        self.note(false)?;
        self.take_all(steps, summary).and_then(|()| self.note(true)).map_err(|problem| {
            let hint = problem.hint.as_ref().map(|it| format!("{it}; ")).unwrap_or_default();
            let advice = self.repeat_advice();
            problem.hint(format!("{hint}some keys may already be reverted. To continue, {advice}"))
        })?;
        Ok(self.revision)
    }

    /// Has the cluster remember the plan.
    pub(super) fn note(&self, is_finished: bool) -> Result<(), Problem> {
        if !self.is_upgraded {
            return Ok(());
        }
        let note = Command::NoteRevert(Revert { is_finished, ..self.revert });
        match self.write(&note).map_err(|error| self.config.problem(&error, "reverted"))? {
            Ok(StoreAnswer::Rejected(rejection)) | Err(rejection) => Err(rejection.into()),
            Ok(_) => Ok(()),
        }
    }

    fn write(&self, command: &Command) -> Result<Result<StoreAnswer, StoreRejection>, ClientError> {
        Ok(StoreAnswer::decode(&self.client.write(command.encode()).wait()?.response))
    }

    fn take_all(&mut self, mut steps: Steps, summary: &mut Summary<'_>) -> Result<(), Problem> {
        let total = summary.changes();
        let mut meter = ProgressLine::new("reverting");
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for done in 0..total {
            let step = steps.read()?;
            let size =
                2 * step.key.len() + step.wanted.as_ref().map_or(0, |(value, _)| value.len());
            if batch.len() == BATCH_KEYS || !batch.is_empty() && bytes + size > BATCH_BYTES {
                self.take(mem::take(&mut batch), summary)?;
                bytes = 0;
                meter.show_count(done, total, &format_count(total, "key"));
            }
            bytes += size;
            batch.push(step);
        }
        self.take(batch, summary)
    }

    /// Takes some steps in one transaction. If that is rejected because of one key, takes them one by one.
    fn take(&mut self, mut steps: Vec<Step>, summary: &mut Summary<'_>) -> Result<(), Problem> {
        if self.is_interrupted.load(Ordering::Relaxed) {
            return Err(Problem::new(Exit::Interrupted, "interrupted"));
        }
        // The store can check only the changes that it has not compacted, so those must stay few.
        let (after, newest) = (self.checked_through, self.history.refresh()?.newest);
        self.changed.extend(changed_keys(self.history, after, after, newest)?);
        self.checked_through = newest.max(after);
        for step in steps.extract_if(.., |step| self.changed.contains(&step.key[..])) {
            summary.withdraw(&step, &Obstacle::Changed.to_string())?;
        }
        if steps.is_empty() {
            return Ok(());
        }

        let why = match self.write(&Step::command(&steps, self.checked_through, self.is_upgraded)) {
            Ok(Ok(StoreAnswer::Txn { revision, done, .. })) if done.len() == steps.len() => {
                return self.note_outcomes(revision, &steps, &done, summary);
            }
            Ok(Ok(StoreAnswer::Rejected(StoreRejection::Compacted { .. }))) => {
                return self.take(steps, summary);
            }
            Ok(Ok(StoreAnswer::Rejected(
                rejection @ (StoreRejection::Fenced | StoreRejection::Future { .. }),
            ))) => {
                return Err(rejection.into());
            }
            Ok(Ok(StoreAnswer::Rejected(rejection))) => rejection.to_string(),
            Ok(_) => {
                let what = unexpected_answer_problem("not a transaction result").what;
                return Err(Problem::new(Exit::Unknown, what));
            }
            Err(error) if self.concerns_one_key(&error, steps.len()) => error.to_string(),
            Err(error) => return Err(self.config.problem(&error, "reverted")),
        };
        match &steps[..] {
            [step] => summary.withdraw(step, &why),
            _ => steps.into_iter().try_for_each(|step| self.take(vec![step], summary)),
        }
    }

    fn note_outcomes(
        &mut self,
        revision: u64,
        steps: &[Step],
        done: &[Done],
        summary: &mut Summary<'_>,
    ) -> Result<(), Problem> {
        self.unfitting = 0;
        self.revision = revision;
        for (step, done) in steps.iter().zip(done) {
            if !matches!(done, Done::Txn { succeeded: true, .. }) {
                summary.withdraw(step, &Obstacle::Changed.to_string())?;
            }
        }
        Ok(())
    }

    /// Returns `true` if a transaction with this many keys was rejected for a reason that may spare others.
    fn concerns_one_key(&mut self, error: &ClientError, keys: usize) -> bool {
        match error.reason.as_ref().filter(|_| error.outcome == Outcome::NotApplied) {
            Some(Reason::Denied { .. } | Reason::TooLarge { .. } | Reason::Invalid(_)) => true,
            Some(Reason::Full { .. }) => {
                self.unfitting += u64::from(keys == 1);
                self.unfitting <= UNFITTING_MAX
            }
            _ => false,
        }
    }
}
