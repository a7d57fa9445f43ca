//! The replicated state of a standby cluster.
//!
//! A *standby* is a read-only, asynchronous copy of another cluster, its *source*. It copies the
//! source's revisions with their original numbers until it is promoted and starts to accept writes.
//! A planned promotion is called a *cutover*. Standbys are used to migrate from etcd and for
//! disaster recovery.
//!
//! The crate `raftwright-migrate` talks to the source and decides what to do next. It proposes each
//! decision as a [`Step`] in the Raft log, and only steps change the standby. A step can be stale
//! by the time it is applied, for example if a deposed leader sent it. The store therefore rejects
//! every step that is not allowed in its current state.
//!
//! # Example
//!
//! A standby imports its source, follows it, and is promoted by a cutover. The *epoch* is a counter
//! that identifies each cutover attempt. It starts at 7 here.
//!
//! ```text
//! step                             phase afterward   effect
//! Begin                            Importing         the empty store becomes a standby
//! Stage, Stage, Import             Following         loads a snapshot at revision 100
//! Users                            Following         records that the users were copied
//! Publish                          Following         adds revisions 101 to 120
//! Fence { epoch: 7 }               Fencing           starts epoch 8; the source may now be
//!                                                    fenced, which makes it read-only
//! Publish                          Fencing           adds the source's last revision, 121
//! Stop { epoch: 8, revision: 121 } Stopping          the source may now be stopped
//! Promote { epoch: 8 }             Promoted          the store accepts writes
//! ```
//!
//! If `Abort { epoch: 8 }` is applied before the last step, the standby returns to `Following` in
//! epoch 9, and the source's fence may be lifted. A delayed `Promote { epoch: 8 }` is then
//! rejected, so the two clusters do not both accept writes.

mod apply;
mod state;
mod step;

pub use apply::stage_record;
pub use state::{
    DIVERGENCE_ADVICE, OldAddress, Phase, REQUEST_MS, Reimport, Standby, UNKNOWN_TTL_MS,
};
pub use step::{LEASES_MAX, STANDBY_FORMAT, Step};
