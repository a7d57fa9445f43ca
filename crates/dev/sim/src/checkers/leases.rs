//! Checks that a lease expires if, and only if, its holder could have renewed it and did not.
//!
//! Servers measure leases in *cluster time*, a clock that the leader advances and records in log
//! entries. [`super::map`] checks leases against that clock. This module uses independent clocks,
//! so it also catches errors in the cluster time itself. It has four checkers:
//!
//! - `lease lasts`: a lease does not expire until its TTL has passed since the client sent the
//!   grant or the last renewal. The holder of a lock relies on this. The check uses true simulation
//!   time, with an allowance for clocks that run fast or jump ahead.
//! - `lease kept`: the same rule, but counting only the time in which a leader could accept
//!   renewals. [`super::service_time`] measures this *service time*.
//! - `renewal in time`: a renewal that reached the leader within the TTL succeeds, no matter how
//!   long it was queued there.
//! - `revoked lease`: a renewal that is sent after a member has applied the revocation fails.
//! - `lease overdue`: once a leader has served for the whole TTL without a renewal, the lease no
//!   longer exists for any command that arrives afterward. If the leader times the lease, it gets a
//!   few rounds to propose the expiry. A round ends when the leader itself has applied a command.
//!
//! For example, a client sends a grant with a TTL of 5 s at time 0, and there is no leader from 2 s
//! to 6 s. Expiry at 4 s violates `lease lasts`. Expiry at 7 s violates `lease kept`, because the
//! holder had only 3 s in which it could renew.
//!
//! Few leases happen to expire right after the cluster time has jumped ahead. To catch such jumps
//! anyway, `lease lasts` also checks whether a lease with any other TTL could have expired early,
//! or would if another member were elected now. For the same reason, it checks that a renewal is not
//! acknowledged by a leader whose successor had applied a command before the renewal was sent.
//! Likewise, `renewal in time` checks whether a lease with any other fixed expiry time could have
//! expired while its renewal was queued.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{Index, LogId, Term, Time};
use raftwright_protocol::Request;
use raftwright_replica::replica::{Origin, Ready, Replica};
use raftwright_store::{Command, Keys, LEASE_FORMAT, Record, StoreAnswer, TIMER_FORMAT};

use super::Checkers;
use super::applied::is_sent_once;
use super::map::GRACE;
use super::service_time::ServiceTime;
use crate::host::observed_store::{AppliedCommand, message_text};
use crate::probes::Probe;

/// Tolerance for early expiry, in milliseconds. It is needed because each clock rounds to whole
/// milliseconds.
const ROUNDING: u64 = 5;

/// The number of rounds for which a lease may still exist after its timer has run out. The leader has
/// only one proposal of its own in progress, so an expiry may have to wait for others.
const ROUNDS_MAX: u32 = 6;

/// Times at which leases were granted and renewed.
#[derive(Debug, Default)]
pub(super) struct LeaseChecker {
    /// Maximum drift of a clock, in parts per thousand.
    pub(super) skew: u64,
    /// Sum of the jumps of all clocks, in milliseconds.
    jumps: u64,
    service: ServiceTime,
    /// When each lease command was sent by its client.
    sent: BTreeMap<Bytes, Moment>,
    /// The term of the last applied command when each renewal without a session was sent.
    sent_terms: BTreeMap<Bytes, Term>,
    /// When each command arrived at the leader of a term.
    arrivals: BTreeMap<(Term, Bytes), Arrival>,
    leases: BTreeMap<u64, Lease>,
    /// The renewals that the leader of a term has not answered yet.
    open_renewals: Vec<(Term, Origin, Vec<u64>)>,
    /// The leases that were revoked, each with the time on the fastest clock.
    revoked: BTreeMap<u64, u64>,
    /// The expired leases, each with the time and the index of the first command that lacked it.
    expired: BTreeMap<u64, (Lease, Moment, Index)>,
    /// The largest lag of the cluster time behind the fastest clock at any lease command, in
    /// milliseconds.
    lag: u64,
    /// The entry of that command.
    lag_entry: LogId,
}

/// A point in time as measured by two clocks, in milliseconds.
#[derive(Clone, Copy, Debug)]
struct Moment {
    /// Time according to [`LeaseChecker::fastest_clock`].
    fastest: u64,
    /// Total time so far in which a leader may have been serving.
    served: u64,
}

/// The arrival of a command at a leader. A client may send a command several times, and any of the
/// copies may be the one that is applied.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    /// How long this leader had certainly been serving when the first copy arrived.
    first_served: u64,
    /// The leader's applied index at that time.
    first_applied: Index,
    /// Time on the fastest clock when the last copy arrived.
    last: u64,
    /// An upper bound of the cluster time at that moment.
    last_cluster_time: u64,
}

/// A lease, and the timing of its grant or last renewal.
#[derive(Debug)]
struct Lease {
    ttl: u64,
    sent: Moment,
    /// The term of the grant or renewal, and how long that term's leader had certainly been serving
    /// when the command was applied.
    applied: (Term, u64),
    /// Whether the leader times the lease.
    is_timed: bool,
    /// What a new leader has added to the TTL.
    grace: u64,
    /// How many rounds have found the lease overdue, and the entry that began the last one.
    overdue: (u32, Index),
}

impl Lease {
    /// Starts the time after which the lease is overdue again.
    const fn restart(&mut self, applied: (Term, u64)) {
        (self.applied, self.overdue) = (applied, (0, Index(0)));
    }

    fn renew(&mut self, sent: Moment) {
        self.sent.fastest = self.sent.fastest.max(sent.fastest);
        self.sent.served = self.sent.served.max(sent.served);
    }
}

impl LeaseChecker {
    /// Returns the time on a worst-case clock, which has the maximum drift and includes the jumps
    /// of all clocks.
    const fn fastest_clock(&self, now: Time) -> u64 {
        now.0 + now.0 * self.skew / 1000 + self.jumps
    }

    /// Returns the largest earlier lag minus the lag of `cluster_time`, in milliseconds. A lease could
    /// expire early by that much.
    const fn caught_up(&self, cluster_time: u64, now: Time) -> u64 {
        self.lag.saturating_sub(self.fastest_clock(now).saturating_sub(cluster_time))
    }

    /// Records when a client sends a command, if it is a lease command.
    pub(super) fn command_sent(&mut self, command: &Bytes, now: Time) {
        if matches!(command.first(), Some(&(LEASE_FORMAT | TIMER_FORMAT))) {
            let moment = self.moment(now);
            self.sent.insert(command.clone(), moment);
        }
    }

    const fn moment(&self, now: Time) -> Moment {
        Moment { fastest: self.fastest_clock(now), served: self.service.possible }
    }

    /// Notes the timers that a leader may have restarted in this step: those with a renewal in
    /// progress, or all of them if it reloads its store to repair a file.
    fn restart_timers(&mut self, leader: &Replica, ready: &Ready) {
        let (term, open) = (leader.raft().term(), &mut self.open_renewals);
        for (id, lease) in &mut self.leases {
            let is_renewed = open.iter().any(|(at, _, ids)| *at == term && ids.contains(id));
            if lease.is_timed
                && lease.applied.0 == term
                && (is_renewed || leader.summary().corruption().is_some())
            {
                lease.restart((term, self.service.certain(term)));
            }
        }
        let is_answered = |origin: &Origin| ready.replies.iter().any(|(to, _)| to == origin);
        open.retain(|(at, origin, _)| *at != term || !is_answered(origin));
    }

    /// Looks for a lease that should have expired before this command arrived. Returns a
    /// description of the violation if there is one.
    fn find_overdue(&mut self, seen: &AppliedCommand, arrival: Arrival) -> Option<String> {
        for (id, lease) in &mut self.leases {
            let Lease { ttl, applied: (term, before), overdue: (rounds, last), .. } = *lease;
            let before = if term == seen.at.term { before } else { 0 };
            let served = arrival.first_served.saturating_sub(before);
            if served < ttl + lease.grace {
                continue;
            }
            if arrival.first_applied >= last {
                lease.overdue = (rounds + 1, seen.at.index);
            }
            if !lease.is_timed || rounds > ROUNDS_MAX {
                return Some(format!(
                    "lease {id} with a TTL of {ttl} ms still exists at {}, after the leader \
                     served for {served} ms",
                    seen.at
                ));
            }
        }
        None
    }
}

impl Checkers {
    /// Records that a clock jumps ahead.
    pub(crate) const fn clock_jumped(&mut self, by: u64) {
        self.leases.jumps += by;
    }

    /// Returns the ID of the lease that expires next, and the milliseconds of cluster time from the
    /// last command until it expires.
    pub(crate) fn next_lease_end(&self) -> Option<(u64, u64)> {
        self.applied.map.next_lease_end()
    }

    /// Returns the ID of a lease to which a key is attached.
    pub(crate) fn lease_with_keys(&self) -> Option<u64> {
        let records = self.applied.map.records_at(&Keys::ALL, self.map_revision());
        records.iter().map(Record::lease).find(|id| *id != 0)
    }

    /// Returns `true` if a lease was granted and has neither expired nor been revoked.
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
        let first_applied = replica.applied_index();
        let last = checker.fastest_clock(self.observer.now);
        let last_cluster_time = last.saturating_sub(checker.lag);
        let first = Arrival { first_served, first_applied, last, last_cluster_time };
        let arrival = checker.arrivals.entry((raft.term(), message_text(command))).or_insert(first);
        (arrival.last, arrival.last_cluster_time) = (last, last_cluster_time);
        if let Ok(Command::RenewLeases(ids)) = Command::decode(command) {
            checker.open_renewals.push((raft.term(), *origin, ids));
            checker.service.renewal_arrived(host, *origin);
            self.probe_if(replica.is_machine_busy(), Probe::RenewalWaits);
        }
    }

    /// Updates the service time after a step of a replica. `now` is the time on the replica's own
    /// clock.
    pub(crate) fn measure_service(
        &mut self,
        host: usize,
        now: Time,
        replica: &Replica,
        ready: &Ready,
    ) {
        let outage = self.leases.service.record_step(host, now, replica, ready);
        if let Some(probe) = outage
            && !self.leases.leases.is_empty()
        {
            self.probe(probe);
        }
        if replica.raft().is_leader() {
            self.leases.restart_timers(replica, ready);
        }
        // Only a member that has all committed entries can be elected.
        let LogId { index, term } = self.leases.lag_entry;
        if replica.raft().term_at(index) == Ok(term) {
            let early = self.leases.caught_up(replica.settled_cluster_time(), self.observer.now);
            if early > ROUNDING {
                let what =
                    format!("a lease could expire {early} ms early if host {host} were elected");
                self.fail("lease lasts", what);
            }
        }
    }

    /// Records that a client sends a renewal without a session.
    pub(crate) fn renewal_started(&mut self, command: &Bytes, now: Time) {
        self.leases.command_sent(command, now);
        if let Some(last) = self.applied.commands.last() {
            self.leases.sent_terms.entry(command.clone()).or_insert(last.at.term);
        }
    }

    /// Checks the response to such a renewal, which may have no log entry.
    pub(crate) fn check_renewal(&mut self, command: &Bytes, at: LogId, response: &Bytes) {
        let (Ok(Command::RenewLeases(ids)), Ok(StoreAnswer::Renewed { ttls_ms, .. })) =
            (Command::decode(command), StoreAnswer::decode(response))
        else {
            return self.fail("conversation", format!("{command:?} returned {response:?}"));
        };
        let Some(&sent) = self.leases.sent.get(command) else { return };
        if let Some(term) = self.leases.sent_terms.remove(command)
            && at.term < term
        {
            let what = format!("a deposed leader renewed a lease at {at}, during term {term}");
            self.fail("lease lasts", what);
        }
        let is_logged = self.applied.check_acknowledged_command(command, at, response).is_ok();
        // A logged renewal has no arrival anymore, because it was checked when it was applied.
        let arrival = self.leases.arrivals.get(&(at.term, message_text(command))).copied();
        for (id, ttl_ms) in ids.into_iter().zip(ttls_ms) {
            if ttl_ms == 0 {
                if let Some(arrival) = arrival {
                    self.check_renewal_was_late(id, at, arrival);
                }
                continue;
            }
            self.probe_if(!is_logged, Probe::RenewedInMemory);
            if self.authority.commands.contains(command) {
                let checked = self.authority.check_renewal(at.index, id, &self.applied.map);
                self.record_result("authority", checked);
            }
            if let Some(lease) = self.leases.leases.get_mut(&id) {
                lease.renew(sent);
            } else if let Some((lease, ..)) = self.leases.expired.get_mut(&id) {
                lease.renew(sent);
                self.check_lease_lasted(id);
            } else if self.leases.revoked.get(&id).is_some_and(|at| *at < sent.fastest) {
                self.fail("revoked lease", format!("lease {id} was renewed after its revocation"));
            }
        }
    }

    /// Checks all leases after the model has applied a new command.
    pub(super) fn check_leases(&mut self, seen: &AppliedCommand) {
        let sent = self.leases.sent.get(&seen.command).copied();
        let command = sent.and_then(|_| Command::decode(&seen.command).ok());
        if let Some(Command::RevokeLease(id)) = command
            && self.leases.leases.remove(&id).is_some()
        {
            self.leases.revoked.insert(id, self.leases.fastest_clock(self.observer.now));
            self.probe(Probe::LeaseRevoked);
        }
        self.check_expired_leases(seen.at.index);
        self.check_time_does_not_catch_up(seen, sent);
        let arrival = self.leases.arrivals.remove(&(seen.at.term, seen.command.clone()));
        let applied = (seen.at.term, self.leases.service.certain(seen.at.term));
        if let (Some(Command::RenewLeases(ids)), Some(arrival)) = (&command, arrival) {
            self.check_renewal_is_backdated(ids, seen, arrival);
        }
        for (id, lease) in &mut self.leases.leases {
            let is_timed = self.applied.map.timed.contains_key(id);
            if is_timed != lease.is_timed {
                (lease.is_timed, lease.grace) = (is_timed, if is_timed { 0 } else { GRACE });
                lease.restart(applied);
            }
        }
        // The arrival time is ambiguous for commands that clients send many times.
        if let Some(arrival) = arrival.filter(|_| is_sent_once(&seen.command))
            && let Some(what) = self.leases.find_overdue(seen, arrival)
        {
            self.fail("lease overdue", what);
        }
        match sent.zip(command) {
            Some((sent, Command::GrantLease { id, ttl_ms })) => {
                let is_timed = self.applied.map.timed.contains_key(&id);
                let overdue = (0, Index(0));
                let lease = Lease { ttl: ttl_ms, sent, applied, is_timed, grace: 0, overdue };
                self.leases.leases.insert(id, lease);
            }
            Some((sent, Command::RenewLeases(ids))) => {
                for id in ids {
                    if let Some(lease) = self.leases.leases.get_mut(&id) {
                        lease.renew(sent);
                        lease.restart(applied);
                    } else if let Some(arrival) = arrival {
                        self.check_renewal_was_late(id, seen.at, arrival);
                    }
                }
            }
            _ => {}
        }
    }

    /// Checks that the cluster time never catches up after it has fallen behind. If it did, a lease
    /// that was granted in between could expire early by the same amount.
    fn check_time_does_not_catch_up(&mut self, seen: &AppliedCommand, sent: Option<Moment>) {
        let early = self.leases.caught_up(seen.time_ms, self.observer.now);
        if early > ROUNDING {
            self.fail(
                "lease lasts",
                format!("a lease could expire {early} ms early at {}", seen.at),
            );
        }
        let lag = sent.map_or(0, |sent| sent.fastest.saturating_sub(seen.time_ms));
        if lag > self.leases.lag {
            (self.leases.lag, self.leases.lag_entry) = (lag, seen.at);
        }
    }

    /// Checks that the leases that expired before the command at `index` lasted for their full TTL.
    fn check_expired_leases(&mut self, index: Index) {
        let now = self.leases.moment(self.observer.now);
        let ended = self.leases.leases.extract_if(.., |id, _| !self.applied.map.has_lease(*id));
        for (id, lease) in ended.collect::<Vec<_>>() {
            self.probe(Probe::LeaseExpired);
            self.leases.expired.insert(id, (lease, now, index));
            self.check_lease_lasted(id);
        }
    }

    fn check_lease_lasted(&mut self, id: u64) {
        let (Lease { ttl, sent, .. }, end, _) = self.leases.expired[&id];
        let lasted = end.fastest.saturating_sub(sent.fastest);
        let served = end.served.saturating_sub(sent.served);
        let what = format!("lease {id} with a TTL of {ttl} ms expired after {lasted} ms");
        if lasted + ROUNDING < ttl {
            self.fail("lease lasts", what);
        } else if served < ttl {
            self.fail("lease kept", format!("{what}, but was renewable for only {served} ms"));
        }
    }

    /// Checks that the renewal of a lease with a fixed expiry time is applied at the cluster time of
    /// its arrival. Such a lease expires without an entry of its own, so nothing else protects it.
    fn check_renewal_is_backdated(&mut self, ids: &[u64], seen: &AppliedCommand, arrival: Arrival) {
        let is_fixed = |id| self.leases.leases.get(id).is_some_and(|lease| !lease.is_timed);
        let late = seen.time_ms.saturating_sub(arrival.last_cluster_time);
        if late > ROUNDING && ids.iter().any(is_fixed) {
            let what = format!(
                "the renewal at {} could have missed a lease that had {late} ms left when it \
                 reached the leader",
                seen.at
            );
            self.fail("renewal in time", what);
        }
    }

    /// Checks that a renewal that did not find its lease really reached the leader too late.
    fn check_renewal_was_late(&mut self, id: u64, at: LogId, arrival: Arrival) {
        let Some((lease, end, missing_from)) = self.leases.expired.get(&id) else { return };
        // A response from memory may be older than the expiry, and even than the grant.
        if at.index < *missing_from {
            return;
        }
        // The renewal has taken effect in memory, but has then waited for a whole TTL.
        if lease.is_timed && end.fastest + ROUNDING >= arrival.last + lease.ttl {
            return;
        }
        let left = (lease.sent.fastest + lease.ttl).saturating_sub(arrival.last);
        if left > ROUNDING {
            let what = format!(
                "the renewal at {at} reached the leader {left} ms before lease {id} was due to \
                 expire, but did not find the lease"
            );
            self.fail("renewal in time", what);
        }
    }
}
