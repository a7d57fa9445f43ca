//! No lease ends before its TTL has passed since the client sent the grant or the last renewal. The holder of
//! a lock relies on this. [`super::map`] checks leases in cluster time; this checker uses the true time, with
//! an allowance for clocks that run fast or jump ahead.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_core::Time;
use raft_store::{Command, LEASE_FORMAT};

use super::Checkers;
use crate::observed_store::AppliedCommand;
use crate::probes::Probe;

/// Milliseconds by which a lease may end early, because each clock rounds to whole milliseconds.
const ROUNDING: u64 = 5;

/// Times at which leases were granted and renewed.
#[derive(Debug, Default)]
pub(super) struct LeaseChecker {
    /// Largest deviation of a clock, in thousandths.
    skew: u64,
    /// Sum of the jumps of all clocks, in milliseconds.
    jumps: u64,
    /// Time at which a client sent each command for leases.
    sent: BTreeMap<Bytes, u64>,
    /// TTL of each lease, and the time at which its grant or its last renewal was sent.
    leases: BTreeMap<u64, (u64, u64)>,
}

impl LeaseChecker {
    /// Returns the time on a clock that is as fast as any, and makes all jumps.
    const fn fastest_clock(&self, now: Time) -> u64 {
        now.0 + now.0 * self.skew / 1000 + self.jumps
    }

    /// Records that a client sends a command.
    pub(super) fn command_sent(&mut self, command: &Bytes, now: Time) {
        if command.first() == Some(&LEASE_FORMAT) {
            self.sent.insert(command.clone(), self.fastest_clock(now));
        }
    }
}

impl Checkers {
    /// Sets the largest deviation of a clock, in thousandths.
    pub const fn set_clock_skew(&mut self, skew: u64) {
        self.leases.skew = skew;
    }

    /// Records that a clock jumps ahead.
    pub const fn clock_jumped(&mut self, by: u64) {
        self.leases.jumps += by;
    }

    /// Returns the id of the lease that ends next, and the cluster time from the last command until its end.
    #[must_use]
    pub fn next_lease_end(&self) -> Option<(u64, u64)> {
        self.applied.map.next_lease_end()
    }

    /// Returns `true` if a lease was granted and has not ended.
    #[must_use]
    pub fn has_lease(&self, id: u64) -> bool {
        self.applied.map.has_lease(id)
    }

    /// Checks the leases that ended with a command, after the model has applied it.
    pub(super) fn check_leases(&mut self, seen: &AppliedCommand) {
        let checker = &mut self.leases;
        if let Some(sent) = checker.sent.remove(&seen.command) {
            match Command::decode(&seen.command) {
                Ok(Command::GrantLease { id, ttl_ms }) => {
                    checker.leases.insert(id, (ttl_ms, sent));
                }
                Ok(Command::RenewLeases(ids)) => {
                    for (id, (_, renewed)) in &mut checker.leases {
                        if ids.contains(id) && self.applied.map.has_lease(*id) {
                            *renewed = sent.max(*renewed);
                        }
                    }
                }
                Ok(Command::RevokeLease(id)) if checker.leases.remove(&id).is_some() => {
                    self.observer.count_probe(Probe::LeaseRevoked);
                }
                _ => {}
            }
        }
        let now = checker.fastest_clock(self.observer.time());
        let ended = checker.leases.extract_if(.., |id, _| !self.applied.map.has_lease(*id));
        for (id, (ttl, renewed)) in ended.collect::<Vec<_>>() {
            self.observer.count_probe(Probe::LeaseExpired);
            let lasted = now - renewed;
            if lasted + ROUNDING < ttl {
                let what = format!("lease {id} of {ttl} ms ends at {} after {lasted} ms", seen.at);
                self.fail("lease lasts", what);
            }
        }
    }
}
