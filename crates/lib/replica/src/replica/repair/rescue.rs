//! Lets an operator rescue the state of a member whose log or identity is gone.
//!
//! Such a member is out of service (see `condition.rs`), but must not exit. If a majority has lost its
//! files, for example to a wrong `rm -rf`, the running processes hold the last copies of the data.
//! The application can still read the state locally, and a client can request a snapshot, unless the
//! state is known to be wrong.

use std::io;

use raftwright_core::{Snapshot, Time};
use raftwright_protocol::{Outcome, Reason};

use crate::replica::snapshot::lifecycle::applied_position;
use crate::replica::{FrozenState, Origin, Replica};

impl Replica {
    /// Handles a client's request for a snapshot after the loss.
    pub(crate) fn rescue_state(&mut self, now: Time, origin: Origin) {
        if self.is_machine_busy() || self.snapshots.is_writing() {
            let what = "a command or an earlier snapshot has not finished yet".into();
            return self.ready.reject(origin, Outcome::NotApplied, Reason::Busy { what });
        }
        let frozen = if self.condition.may_rescue() {
            self.freeze_whole_state(applied_position(&self.raft, &self.machine))
        } else {
            Err(no_state())
        };
        match frozen {
            Ok(frozen) => {
                self.snapshots.queue_request(origin);
                self.write_snapshot(now, frozen);
            }
            Err(error) => {
                let reason = Reason::Invalid(format!("snapshot failed: {error}"));
                self.ready.reject(origin, Outcome::NotApplied, reason);
            }
        }
    }

    /// Captures the state in a form that lists no files. This runs outside of a job, because a
    /// member that is out of service has no heartbeats that it could delay.
    pub(super) fn freeze_whole_state(
        &mut self,
        position: Option<Snapshot>,
    ) -> io::Result<FrozenState> {
        let is_intact = !self.machine.is_blocked();
        let position = position.filter(|_| is_intact);
        let (Some(position), Some(machine)) = (position, self.machine.idle_mut()) else {
            return Err(no_state());
        };
        machine.commit(&position)?;
        machine.freeze_for_hash(position)
    }
}

fn no_state() -> io::Error {
    io::Error::other("the member has no consistent state")
}
