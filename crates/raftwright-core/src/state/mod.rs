//! The parts of a member's state.

pub(crate) mod history;
pub(crate) mod links;
pub(crate) mod log;
#[cfg(feature = "model-check")]
pub(crate) mod normal_form;
pub(crate) mod pending_writes;
pub(crate) mod progress;
pub(crate) mod quorum;
pub(crate) mod refusals;
pub(crate) mod role;
