//! A lease ends if, and only if, its holder could have renewed it and did not. [`super::map`] checks leases in
//! cluster time; these checkers use other clocks.
//!
//! - *Lease lasts*: no lease ends before its TTL has passed since the client sent the grant or the last
//!   renewal. The holder of a lock relies on this. It is measured in true time, with an allowance for clocks
//!   that run fast or jump ahead. Few leases end right after a jump of the cluster time, so it is also checked
//!   for every other TTL that a client could have asked for.
//! - *Lease kept*: the same, but only the time counts in which a leader served ([`super::service_time`]).
//! - *Renewal in time*: a renewal that reached the leader within the TTL finds its lease, however long it
//!   waited there.
//! - *Lease overdue*: a command that reached the leader after it had served for the whole TTL does not find
//!   the lease.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Term, Time};
use raftwright_protocol::Request;
use raftwright_server::replica::{Origin, Ready, Replica};
use raftwright_store::{Command, LEASE_FORMAT};

use super::Checkers;
use super::applied::is_sent_once;
use super::service_time::ServiceTime;
use crate::host::observed_store::{AppliedCommand, message_text};
use crate::probes::Probe;

/// Milliseconds by which a lease may end early, because each clock rounds to whole milliseconds.
const ROUNDING: u64 = 5;

/// Times at which leases were granted and renewed.
#[derive(Debug, Default)]
pub(super) struct LeaseChecker {
    /// Largest deviation of a clock, in thousandths.
    pub(super) skew: u64,
    /// Sum of the jumps of all clocks, in milliseconds.
    jumps: u64,
    service: ServiceTime,
    /// Moment at which a client sent each command for leases.
    sent: BTreeMap<Bytes, Moment>,
    /// Arrivals of commands at the leader of a term.
    arrivals: BTreeMap<(Term, Bytes), Arrival>,
    leases: BTreeMap<u64, Lease>,
    /// Time on the fastest clock up to which each expired lease was certain to last.
    expired: BTreeMap<u64, u64>,
    /// Largest lag of the cluster time behind the fastest clock at any lease command, in milliseconds.
    lag: u64,
}

/// A moment on two clocks, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Moment {
    fastest: u64,
    /// Time in which a leader may have served.
    served: u64,
}

/// Arrival of a command at a leader. A client may send it several times, and any copy may be applied.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    /// Time for which this leader had certainly served at the first copy.
    first_served: u64,
    /// Time on the fastest clock at the last copy.
    last: u64,
}

/// A lease with its grant or its last renewal.
#[derive(Debug)]
struct Lease {
    ttl: u64,
    sent: Moment,
    /// Term of that command, and the time for which its leader had certainly served when it was applied.
    applied: (Term, u64),
}

impl LeaseChecker {
    /// Returns the time on a clock that is as fast as any, and makes all jumps.
    const fn fastest_clock(&self, now: Time) -> u64 {
        now.0 + now.0 * self.skew / 1000 + self.jumps
    }

    /// Records that a client sends a command.
    pub(super) fn command_sent(&mut self, command: &Bytes, now: Time) {
        if command.first() == Some(&LEASE_FORMAT) {
            let moment = self.moment(now);
            self.sent.insert(command.clone(), moment);
        }
    }

    const fn moment(&self, now: Time) -> Moment {
        Moment { fastest: self.fastest_clock(now), served: self.service.possible }
    }

    /// Returns the description of a lease that should have ended before a command.
    fn find_overdue(&self, seen: &AppliedCommand, arrival: Arrival) -> Option<String> {
        self.leases.iter().find_map(|(id, Lease { ttl, applied: (term, before), .. })| {
            let before = if *term == seen.at.term { *before } else { 0 };
            let served = arrival.first_served.saturating_sub(before);
            let what = || format!("lease {id} of {ttl} ms exists at {} after {served} ms", seen.at);
            (served >= *ttl).then(what)
        })
    }
}

impl Checkers {
    /// Records that a clock jumps ahead.
    pub(crate) const fn clock_jumped(&mut self, by: u64) {
        self.leases.jumps += by;
    }

    /// Returns the id of the lease that ends next, and the cluster time from the last command until its end.
    pub(crate) fn next_lease_end(&self) -> Option<(u64, u64)> {
        self.applied.map.next_lease_end()
    }

    /// Returns `true` if a lease was granted and has not ended.
    pub(crate) fn has_lease(&self, id: u64) -> bool {
        self.applied.map.has_lease(id)
    }

    /// Records the arrival of a client's write at a leader.
    pub(super) fn write_arrived(
        &mut self,
        host: usize,
        replica: &Replica,
        origin: &Origin,
        request: &Request,
    ) {
        let (checker, raft) = (&mut self.leases, replica.raft());
        let Request::Write { command, .. } = request else { return };
        if !raft.is_leader() || checker.sent.is_empty() && checker.leases.is_empty() {
            return;
        }
        let first_served = checker.service.certain(raft.term());
        let last = checker.fastest_clock(self.observer.now);
        let arrival = checker.arrivals.entry((raft.term(), message_text(command)));
        arrival.or_insert(Arrival { first_served, last }).last = last;
        if matches!(Command::decode(command), Ok(Command::RenewLeases(_))) {
            checker.service.renewal_arrived(host, *origin);
            self.probe_if(replica.is_machine_busy(), Probe::RenewalWaits);
        }
    }

    /// Records a step of a replica at this time on its clock, for the time in which leases can be renewed.
    pub(crate) fn measure_service(
        &mut self,
        host: usize,
        now: Time,
        replica: &Replica,
        ready: &Ready,
    ) {
        let outage = self.leases.service.record_step(host, now, replica, ready);
        if let Some(probe) = outage.filter(|_| !self.leases.leases.is_empty()) {
            self.probe(probe);
        }
    }

    /// Checks the leases at a new command, after the model has applied it.
    pub(super) fn check_leases(&mut self, seen: &AppliedCommand) {
        let sent = self.leases.sent.remove(&seen.command);
        let command = sent.and_then(|_| Command::decode(&seen.command).ok());
        if let Some(Command::RevokeLease(id)) = command
            && self.leases.leases.remove(&id).is_some()
        {
            self.probe(Probe::LeaseRevoked);
        }
        self.check_expired_leases(seen);
        self.check_time_does_not_catch_up(seen, sent);
        let arrival = self.leases.arrivals.remove(&(seen.at.term, seen.command.clone()));
        // Clients send some commands many times.
        let arrival = arrival.filter(|_| is_sent_once(&seen.command));
        if let Some(what) = arrival.and_then(|arrival| self.leases.find_overdue(seen, arrival)) {
            self.fail("lease overdue", what);
        }
        let applied = (seen.at.term, self.leases.service.certain(seen.at.term));
        match sent.zip(command) {
            Some((sent, Command::GrantLease { id, ttl_ms })) => {
                self.leases.leases.insert(id, Lease { ttl: ttl_ms, sent, applied });
            }
            Some((sent, Command::RenewLeases(ids))) => {
                for id in ids {
                    if let Some(lease) = self.leases.leases.get_mut(&id) {
                        lease.sent.fastest = lease.sent.fastest.max(sent.fastest);
                        lease.sent.served = lease.sent.served.max(sent.served);
                        lease.applied = applied;
                    } else if let Some(arrival) = arrival {
                        self.check_renewal_was_late(id, seen, arrival);
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks that the cluster time never regains what it has lost: a lease could end that much too early.
    fn check_time_does_not_catch_up(&mut self, seen: &AppliedCommand, sent: Option<Moment>) {
        let lag_at = |fastest: u64| fastest.saturating_sub(seen.time_ms);
        let now = self.leases.fastest_clock(self.observer.now);
        let early = self.leases.lag.saturating_sub(lag_at(now));
        if early > ROUNDING {
            self.fail("lease lasts", format!("a lease could end {early} ms early at {}", seen.at));
        }
        if let Some(sent) = sent {
            self.leases.lag = self.leases.lag.max(lag_at(sent.fastest));
        }
    }

    /// Checks that the leases that ended before a command had their time.
    fn check_expired_leases(&mut self, seen: &AppliedCommand) {
        let now = self.leases.moment(self.observer.now);
        let ended = self.leases.leases.extract_if(.., |id, _| !self.applied.map.has_lease(*id));
        for (id, Lease { ttl, sent, .. }) in ended.collect::<Vec<_>>() {
            self.probe(Probe::LeaseExpired);
            self.leases.expired.insert(id, sent.fastest + ttl);
            let (lasted, served) = (now.fastest - sent.fastest, now.served - sent.served);
            let what = format!("lease {id} of {ttl} ms ends at {} after {lasted} ms", seen.at);
            if lasted + ROUNDING < ttl {
                self.fail("lease lasts", what);
            } else if served < ttl {
                self.fail("lease kept", format!("{what}, and could be renewed for {served} ms"));
            }
        }
    }

    /// Checks that a renewal that found no lease did not reach the leader before the lease had expired.
    fn check_renewal_was_late(&mut self, id: u64, seen: &AppliedCommand, arrival: Arrival) {
        let left = self.leases.expired.get(&id).map_or(0, |end| end.saturating_sub(arrival.last));
        if left > ROUNDING {
            let what = format!("the renewal at {} came {left} ms before the end", seen.at);
            self.fail("renewal in time", format!("{what} of lease {id}, which is gone"));
        }
    }
}
