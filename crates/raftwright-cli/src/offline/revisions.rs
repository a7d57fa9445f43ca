//! The revisions with which a restored or recovered cluster continues.

use std::ops::RangeInclusive;

use clap::Args;
use raftwright_server::StateMachine;
use raftwright_store::{ReadError, Store};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::output::text::format_count;

#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct RevisionArgs {
    /// Continue at the same revision, with the history; only if no write is missing, as in a planned move
    /// [default: continue at a much higher revision, and compact all older ones]
    #[arg(long)]
    pub(crate) keep_revisions: bool,
    /// Begin with the keys as they were at this revision; raft backup inspect or raft backup ls shows the possible ones
    #[arg(long, value_name = "REVISION", conflicts_with = "keep_revisions")]
    pub(crate) to_revision: Option<u64>,
}

impl RevisionArgs {
    /// Takes the keys back to `--to-revision`, if it is given, and says what that means.
    pub(crate) fn rewind(&self, store: &mut Store, output: &Printer) -> Result<(), Problem> {
        let is_standby = store.is_standby();
        if is_standby && self.keep_revisions {
            // A standby keeps its revisions anyway. This ends its cutover, whose fence may have been lifted since.
            store.bump_revision(0);
        }
        let Some(revision) = self.to_revision else { return Ok(()) };
        let possible = describe_range(&store.restorable_revisions());
        let left_out = store.rewind(revision).map_err(|error| {
            if let ReadError::Failed(why) = error {
                return Problem::new(
                    Exit::Damaged,
                    format!("cannot go back to revision {revision}: {why}"),
                );
            }
            let what =
                format!("the history has only {possible}, not {revision}; nothing was changed");
            Problem::new(Exit::Refused, what)
                .hint("choose one of these, or use a backup from another time")
        })?;
        output.write_note(&format!(
            "the keys go back to revision {revision}: all later changes of keys are undone. Users, leases and \
             messages stay as they are"
        ));
        if is_standby {
            output.write_note("this was a standby. The new cluster is none, and accepts writes; nothing fences its source");
        }
        if left_out > 0 {
            let keys = format_count(left_out, "key");
            output.write_note(&format!("left out: {keys} whose lease has ended since then"));
        }
        Ok(())
    }
}

pub(crate) fn describe_range(revisions: &RangeInclusive<u64>) -> String {
    format!("revisions {} to {}", revisions.start(), revisions.end())
}
