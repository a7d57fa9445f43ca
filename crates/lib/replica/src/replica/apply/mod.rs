//! Applies committed entries to the state machine, and saves its state.

pub(super) mod bump;
pub(super) mod commit_record;
pub(super) mod database_commits;
pub(super) mod jobs;
pub(super) mod last_save;
pub(super) mod machine;
pub(super) mod replay;
pub(super) mod summary;
