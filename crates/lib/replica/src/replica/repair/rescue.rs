//! Lets an operator rescue the state of a member whose log or identity is gone.
//!
//! Such a member is out of service (see `condition.rs`), but must not exit. If a majority has lost its
//! files, for example to a wrong `rm -rf`, the running processes hold the last copies of the data.
//! The application can still read the state locally, and a client can request a snapshot, unless the
//! state is known to be wrong.

use std::io;

use raftwright_core::Time;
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
        match self.freeze_whole_state() {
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
    fn freeze_whole_state(&mut self) -> io::Result<FrozenState> {
        let is_intact = self.condition.may_rescue() && !self.machine.is_blocked();
        let position = applied_position(&self.raft, &self.machine).filter(|_| is_intact);
        let (Some(position), Some(machine)) = (position, self.machine.idle_mut()) else {
            return Err(io::Error::other("the member has no consistent state"));
        };
        machine.commit(&position)?;
        machine.freeze_for_hash(position)
    }
}
