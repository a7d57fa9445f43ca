//! Snapshots, log compaction, and the files of a state on disk.

pub(super) mod frozen_state;
pub(super) mod lifecycle;
pub(super) mod presence;
pub(super) mod state_files;
