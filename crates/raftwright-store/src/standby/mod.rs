//! The state of a standby: a store that copies the revisions of another one, its source, under their own numbers, until
//! it is promoted. Only a [`Step`] in the log changes that state, and the store refuses each step that does not fit it.
//!
//! The crate `raftwright-migrate` decides on the steps.

mod apply;
mod state;
mod step;

pub use apply::stage_record;
pub use state::{
    DIVERGENCE_ADVICE, OldAddress, Phase, REQUEST_MS, Reimport, Standby, UNKNOWN_TTL_MS,
};
pub use step::{LEASES_MAX, STANDBY_FORMAT, Step};
