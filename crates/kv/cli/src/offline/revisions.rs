//! The options that control the revision at which a restored or recovered cluster continues.

use std::ops::RangeInclusive;

use clap::{Args, value_parser};
use raftwright_store::{ReadError, Store};

use crate::errors::Problem;
use crate::exit::Exit;
use crate::output::Printer;
use crate::output::text::format_count;

/// The largest `--bump-revision`. Many JSON readers round integers above twice this value.
pub(crate) const BUMP_MAX: u64 = 1 << 52;

#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct BumpArgs {
    /// Add this amount to the revision and compact all older revisions, so that clients notice lost
    /// writes; 0 does neither [default: 100000000, and more the older the data is]
    #[arg(long, env = "RAFT_BUMP_REVISION", value_name = "AMOUNT")]
    #[arg(value_parser = value_parser!(u64).range(..=BUMP_MAX))]
    pub(crate) bump_revision: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Args)]
pub(crate) struct RevisionArgs {
    #[command(flatten)]
    pub(crate) bump: BumpArgs,
    /// Continue at the same revision and keep the history, for a planned migration. Unlike
    /// --bump-revision 0, this fails if a continuous backup may have later writes
    #[arg(long, conflicts_with = "bump_revision")]
    pub(crate) keep_revisions: bool,
    /// Rewind the keys to their state at this revision; `raft backup inspect` and `raft backup ls`
    /// show the available revisions
    #[arg(long, value_name = "REVISION", conflicts_with = "keep_revisions")]
    pub(crate) to_revision: Option<u64>,
}

impl RevisionArgs {
    /// Returns the amount to add to the revision, or `None` for the default.
    pub(crate) const fn amount(&self) -> Option<u64> {
        if self.keep_revisions { Some(0) } else { self.bump.bump_revision }
    }

    /// Rewinds the keys to `--to-revision`, if it is given, and prints notes about the
    /// consequences.
    pub(crate) fn rewind(&self, store: &mut Store, output: &Printer) -> Result<(), Problem> {
        let Some(revision) = self.to_revision else { return Ok(()) };
        let possible = describe_range(&store.restorable_revisions());
        let left_out = store.rewind(revision).map_err(|error| {
            if let ReadError::Failed(why) = error {
                return Problem::new(
                    Exit::Corrupt,
                    format!("cannot rewind to revision {revision}: {why}"),
                );
            }
            let what =
                format!("the history has only {possible}, not {revision}; nothing was changed");
            Problem::new(Exit::Rejected, what)
                .hint("choose one of these revisions, or use a backup from another time")
        })?;

        output.write_note(&format!(
            "rewinding the keys to revision {revision}: all later changes to keys are undone. \
             Users, leases and messages are not affected"
        ));
        if left_out > 0 {
            let keys = format_count(left_out, "key");
            output.write_note(&format!(
                "dropped {keys} whose lease has since expired or been revoked"
            ));
        }
        Ok(())
    }
}

pub(crate) fn describe_range(revisions: &RangeInclusive<u64>) -> String {
    format!("revisions {} to {}", revisions.start(), revisions.end())
}
