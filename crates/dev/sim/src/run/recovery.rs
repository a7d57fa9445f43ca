//! The recovery phase of a simulation run, which checks liveness: once all faults have ended, the
//! cluster must become fully available within a time limit.
//!
//! The steps are:
//!
//! 1. [`Cluster::end_all_faults`] heals the network, fixes the disks and restarts the servers. In
//!    some runs, a minority of the servers stays down.
//! 2. [`Cluster::wait_for_agreement`] waits until there is a leader and every member has applied
//!    the leader's whole log.
//! 3. [`Cluster::write_through_all_members`] sends a write and a read through every member.
//! 4. [`Cluster::finish_and_compare_members`] checks that all members have identical state.
//! 5. In some runs, [`Cluster::test_last_power_cut`] cuts the power of all servers and repeats
//!    steps 2 to 4.
//!
//! Steps 2 and 3 share one deadline. For example, with an election timeout of 1 s, a cluster whose
//! faults end at 8 s must have acknowledged all final writes by 18 s, or by 38 s if a membership
//! change was in progress.

use std::collections::BTreeSet;

use raftwright_core::{Index, NodeId, Raft, Term, Time};
use raftwright_protocol::client_core::{ClientError, Op};
use raftwright_protocol::member_data::MEMBER_NAME;
use raftwright_protocol::{Answer, MemberChange, MemberName, Reason};
use raftwright_replica::server::Member;
use raftwright_store::message;

use super::state_files::REPAIR_TIMEOUTS_MAX;
use crate::checkers::is_quorum;
use crate::client::VirtualClient;
use crate::client::workload::{KEYS, read_of_key};
use crate::cluster::Cluster;
use crate::host::{NEWEST_FORMAT, new_address};
use crate::network::{Delays, Participant, link_latency_max};
use crate::plan::Reach;
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::trace::TraceEvent;
use crate::world::random::{random_stream, shuffle};

impl Cluster {
    /// Returns the normal time limit for recovery, in milliseconds. Every member must accept writes
    /// within this time after the faults have ended.
    pub(crate) const fn recovery_time_max(&self) -> u64 {
        10 * self.world.settings.t
    }

    /// Returns the time limit for recovery during a membership change, in milliseconds. It is
    /// longer, because the change may have to wait for a new member.
    const fn change_time_max(&self) -> u64 {
        30 * self.world.settings.t
    }

    /// Ends all network and machine faults, and restarts the stopped servers. In some runs, a
    /// minority of the servers then stays down permanently.
    pub(crate) fn end_all_faults(&mut self) {
        self.world.checkers.observer.record_event(|| TraceEvent::FaultsEnded);
        self.world.faults_ended = true;
        self.world.store_limits.lift_size_limits();
        self.world.network.delays = Delays::WITHOUT_FAULTS;
        self.world.network.remove_all_link_faults(&mut self.world.clock);
        for index in 0..self.hosts.len() {
            self.hosts[index].paused_until = Time(0);
            self.hosts[index].sim_disk.end_temporary_faults();
            self.hosts[index].complete_machine_job(&mut self.world);
            if self.world.disk_hangs_for_good(index) {
                self.stop_server(index, true);
            } else if self.hosts[index].newest_format < NEWEST_FORMAT {
                // Upgrade the server, so that all servers run the newest version from now on.
                self.stop_server(index, false);
            }
            self.start_server(index);
        }
        self.correct_backup_settings();
        // A member with a wrong state is about to stop serving. It counts as the failed minority,
        // so no other server may stay down.
        if !self.has_running_majority() || self.had_wrong_state() {
            self.restart_stopped_minority();
        }
        if self.world.settings.minority_stays_dead && !self.had_wrong_state() {
            self.stop_minority();
        }
    }

    /// Starts the servers that were meant to stay down. This is needed when the remaining servers
    /// have no quorum without them.
    fn restart_stopped_minority(&mut self) {
        for host in std::mem::take(&mut self.dead) {
            self.start_server(host);
        }
    }

    /// Stops a random minority of the servers permanently. Does nothing during a membership change,
    /// because that minority could be a majority of the new configuration.
    fn stop_minority(&mut self) {
        if self.is_changing() {
            return;
        }
        let random = &mut random_stream(self.world.plan.seed, "burial", 0);
        let mut hosts: Vec<usize> = (0..self.hosts.len()).collect();
        shuffle(random, &mut hosts);
        let many = 1 + random.below(hosts.len() as u64) as usize;
        for host in hosts.into_iter().take(many) {
            self.dead.insert(host);
            if self.has_running_majority() {
                self.stop_server(host, random.below(2) == 0);
                self.world.checkers.probe(Probe::StaysDead);
            } else {
                self.dead.remove(&host);
            }
        }
    }

    /// Runs the cluster for a while without requiring it to recover.
    ///
    /// For example, if more disks are corrupt than a cluster can survive, a majority of the servers
    /// may refuse to start. The servers that do run must still behave correctly, but need not make
    /// progress.
    pub(crate) fn run_without_recovery_check(&mut self) {
        self.run_until(self.world.time() + self.recovery_time_max());
        self.inspect_disks();
    }

    /// Returns each running member with the index of its host.
    fn running_members(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.hosts.iter().filter_map(|host| Some((host.index, host.member()?)))
    }

    /// Returns `true` if the servers that stay up form a quorum in every configuration that any of
    /// them uses. Servers that have stopped serving, or whose disks the run may corrupt, do not
    /// count towards the quorum.
    pub(crate) fn has_running_majority(&self) -> bool {
        let lives = |id: NodeId| {
            let lasts = |host: &usize| {
                !self.dead.contains(host)
                    && !self.world.corruption_plan.hosts().contains(host)
                    && !self.hosts[*host].has_stopped_serving()
            };
            self.running_members().any(|(host, member)| member.identity().id == id && lasts(&host))
        };
        let mut living =
            self.running_members().filter(|(host, _)| !self.dead.contains(host)).peekable();
        living.peek().is_some()
            && living.all(|(_, member)| is_quorum(member.replica().raft().membership(), lives))
    }

    /// Returns the time limit for recovery in the cluster's current state, in milliseconds. The
    /// limit is higher during a membership change, or if a member is far behind.
    pub(crate) fn recovery_timeout(&self) -> u64 {
        let usual =
            if self.is_changing() { self.change_time_max() } else { self.recovery_time_max() };
        usual + self.catch_up_delay()
    }

    /// Estimates how many milliseconds the member with the shortest log needs to catch up.
    ///
    /// Small replication windows and slow event loops remain in effect after the faults end. A
    /// leader can send only one window of entries per round trip, so no fixed time limit is enough
    /// for every backlog. In each round trip, the leader and the follower each add half of
    /// `input_delay_max` on average, and each message adds half of the usual network delay and
    /// the latency of its link.
    fn catch_up_delay(&self) -> u64 {
        let settings = &self.world.settings;
        let committed = self.world.checkers.committed_count() as u64;
        let round_trips = self.hosts.iter().filter_map(|host| host.raft()).map(|raft| {
            let backlog = committed.saturating_sub(raft.last_log_id().index.0);
            backlog / settings.core_config(raft.id()).inflight_appends_max as u64
        });
        let network = Delays::WITHOUT_FAULTS.usual + 2 * link_latency_max(settings.reach);
        round_trips.max().unwrap_or(0) * (settings.input_delay_max + network)
    }

    /// Runs the cluster until its members agree, as defined by [`Self::find_agreeing_members`].
    /// Reports a violation if that takes longer than `time_limit` milliseconds.
    ///
    /// Returns the deadline, which is extended while a member repairs a corrupt file, and when
    /// stopped servers have to be restarted.
    pub(crate) fn wait_for_agreement(&mut self, time_limit: u64) -> Time {
        let mut give_up = self.world.time() + time_limit;
        let repair_deadline = self.world.time() + REPAIR_TIMEOUTS_MAX * self.world.settings.t;
        while let Err(why) =
            self.find_agreeing_members().and_then(|_| self.check_no_pending_change())
        {
            if self.world.time() < repair_deadline && self.is_repairing_files() {
                give_up = self.world.time() + time_limit;
            }
            if self.world.time() >= give_up {
                let has_quorum = self.has_running_majority() && !self.waits_after_torn_sector();
                if self.dead.is_empty() || has_quorum {
                    let what = format!("the cluster did not recover after the faults: {why}");
                    self.world.checkers.fail("liveness", what);
                } else {
                    // A membership change that was in progress, or a torn sector, has made the
                    // stopped servers necessary for a quorum.
                    self.restart_stopped_minority();
                    give_up = self.world.time() + time_limit;
                }
            }
            if !self.run_briefly() {
                break;
            }
        }
        if !self.world.network.link_faults.is_empty() {
            let what = "a link fault is still active after all faults ended";
            self.world.checkers.fail("simulator", what.into());
        }
        give_up
    }

    /// Returns `true` if no running member can win an election, because its voters may have lost
    /// entries in a half-written sector. `guarantees.md` lets the cluster wait in this case.
    fn waits_after_torn_sector(&self) -> bool {
        let members = || self.running_members().map(|(host, it)| (host, it.replica().raft()));
        let can_win = |candidate: &Raft| {
            let refuses = |host: usize, voter: &Raft| {
                self.hosts[host].sim_disk.has_half_written_sector()
                    && voter.last_lost_id().is_some_and(|lost| candidate.last_log_id() < lost)
            };
            let votes = |id| members().any(|(host, it)| it.id() == id && !refuses(host, it));
            is_quorum(candidate.membership(), votes)
        };
        !members().any(|(_, candidate)| can_win(candidate))
    }

    /// Checks that the cluster has converged: it has a leader, no membership change is in progress,
    /// and every member is running and has applied the leader's whole log.
    ///
    /// Returns the host and the applied index of each member, except for members that are allowed
    /// to stay down. Otherwise returns an error that says which condition is not met yet.
    pub(crate) fn find_agreeing_members(&self) -> Result<Vec<(usize, Index)>, String> {
        let found_leader = self.running_members().find(|(_, member)| {
            let raft = member.replica().raft();
            raft.is_leader()
                && raft.commit_index().0 == self.world.checkers.committed_count() as u64
        });
        let (_, leader_member) = found_leader.ok_or("there is no up-to-date leader")?;
        let has_names = self.world.settings.schedule == Schedule::ChurnWhileTransferring;
        let recorded = leader_member.replica().summary().member_data();
        let leader = leader_member.replica().raft();
        let membership = leader.membership();
        if membership.pending_change.is_some() || membership.is_joint() {
            return Err(format!("a membership change is in progress: {membership}"));
        }

        let mut agreed = Vec::new();
        // Skip invited servers, which may never have been started.
        for (id, peer) in membership.members.iter().filter(|(_, peer)| !peer.is_invited()) {
            let found = self.running_members().find(|(_, member)| member.identity().id == *id);
            let Some((host, member)) = found else {
                let at = self.host_at(&peer.address);
                let is_dead = at.is_some_and(|host| self.dead.contains(&host));
                let mut ids =
                    membership.members.iter().filter(|(_, it)| it.incarnation == peer.incarnation);
                let own = ids.find_map(|(id, _)| self.world.checkers.host_of(*id));
                let is_lost = own.is_some_and(|host| self.lost.contains(&host));
                // Fall back to the host at the member's address, because a server may have rejected
                // its corrupt disk before it ever started with this ID.
                let is_down = own.or(at).is_some_and(|host| self.world.checkers.is_down(host));
                if is_dead || is_lost || is_down {
                    continue;
                }
                return Err(format!("{id} is not running"));
            };

            let (applied, due) = (member.replica().applied_index(), leader.last_log_id().index);
            if applied != due || member.replica().raft().last_log_id() != leader.last_log_id() {
                return Err(format!("{id} has not caught up: applied index {applied} of {due}"));
            }
            if let Some(lost) = member.replica().raft().last_lost_id() {
                return Err(format!("{id} has all entries but still reports {lost} as lost"));
            }
            // A snapshot counts as applied before it has been loaded into the database.
            if member.replica().is_machine_busy() {
                return Err(format!("the state machine of {id} is still busy"));
            }
            let own = &self.hosts[host];
            if let Some(corruption) = member.replica().summary().corruption() {
                let why = member.replica().repair_error().unwrap_or("no attempt has failed");
                return Err(format!("{id} has not repaired a corrupt file: {corruption} ({why})"));
            }
            if own.moved && own.address != peer.address {
                let (actual, listed) = (&own.address, &peer.address);
                return Err(format!("{id} moved to {actual}, but the configuration has {listed}"));
            }
            let name = recorded.get(id).and_then(|data| data.get(MEMBER_NAME));
            if name != has_names.then_some(&own.address) {
                return Err(format!(
                    "{id} at {} has the wrong recorded name {name:?}",
                    own.address
                ));
            }
            if member.replica().summary().member_data() != recorded {
                return Err(format!("the member data of {id} differs from the leader's"));
            }
            agreed.push((host, applied));
        }
        Ok(agreed)
    }

    /// Sends a write and a read through every member, and checks that all of them succeed by
    /// `until`. The deadline is extended on a wide-area network.
    ///
    /// The members are tested one at a time. A short run tests them concurrently to save time.
    pub(crate) fn write_through_all_members(&mut self, mut until: Time) {
        let mut grace = Time(0);
        let hosts =
            self.find_agreeing_members().unwrap_or_default().into_iter().map(|(host, _)| host);
        if self.world.plan.short {
            let asked: Vec<(usize, usize)> =
                hosts.map(|host| (host, self.write_through_host(host))).collect();
            for (host, client) in asked {
                self.wait_for_acknowledgements(host, client, &mut grace);
            }
        } else {
            for host in hosts {
                let client = self.write_through_host(host);
                self.wait_for_acknowledgements(host, client, &mut grace);
                if self.world.settings.reach == Reach::Wide {
                    // Each client has to connect first, which is slow on a wide-area network.
                    until = until + self.world.settings.t / 2;
                }
            }
        }
        let (now, until) = (self.world.time(), until.max(grace));
        if now > until {
            let what = format!(
                "the last member accepted a write {} ms after the recovery deadline",
                now.0 - until.0
            );
            self.world.checkers.fail("liveness", what);
        }
    }

    /// Creates a client that uses only the server of this host, and submits a write and a read.
    /// Returns the index of the client.
    pub(super) fn write_through_host(&mut self, host: usize) -> usize {
        let client = self.add_client_of_host(host);
        self.submit_write_and_read(host, client, 0);
        client
    }

    /// Submits a write and a linearizable read through `client`.
    fn submit_write_and_read(&mut self, host: usize, client: usize, attempt: u64) {
        let text = format!("after all, through {host}, client {client}, {attempt}");
        self.submit(client, Op::Write(message(text.as_bytes())));
        self.submit(client, read_of_key(KEYS[host % KEYS.len()]));
    }

    /// Waits until the write and the read of `client` have succeeded, and reports a violation if
    /// they fail.
    ///
    /// Until the time `grace`, they are retried after any error. `grace` is extended if servers
    /// have to be restarted or a member repairs a corrupt file.
    fn wait_for_acknowledgements(&mut self, host: usize, client: usize, grace: &mut Time) {
        let give_up = self.world.time() + self.recovery_time_max();
        let mut findings = self.world.checkers.corruption_count();
        for attempt in 1.. {
            while self.clients[client].pending() > 0 {
                if !self.run_briefly() {
                    return;
                }
            }
            if !self.dead.is_empty() && !self.has_running_majority() {
                // A membership change that was in progress has made the stopped servers necessary
                // for a quorum.
                self.restart_stopped_minority();
                *grace = self.world.time() + self.change_time_max();
            }
            if findings < self.world.checkers.corruption_count() || self.is_repairing_files() {
                // Any member, including the leader, can detect a corrupt file at any time.
                findings = self.world.checkers.corruption_count();
                self.wait_for_agreement(self.recovery_time_max());
                *grace = self.world.time() + self.change_time_max();
            }

            let now = self.world.time();
            let mut again = false;
            for (op, result) in self.clients[client].take_ended() {
                match result.as_ref().map(|success| &success.answer) {
                    // `WriteResult` is the response when a client queries the outcome of an
                    // unanswered write.
                    Ok(Answer::Written { .. } | Answer::Read(_) | Answer::WriteResult(_)) => {}
                    // A pending removal of this member may have completed only now, even though the
                    // client that requested it is gone.
                    Err(ClientError { reason: Some(Reason::Removed { .. }), .. })
                        if self.hosts[host].member().is_none() => {}
                    Err(error) if now < *grace || can_succeed_later(error) && now < give_up => {
                        again = true
                    }
                    // A server can detect corruption at any time, and then stops serving.
                    Err(_) if self.world.checkers.has_found_corruption(host) => return,
                    _ => {
                        let address = &self.hosts[host].address;
                        let what =
                            format!("after the faults, {op:?} via {address} gave {result:?}");
                        self.world.checkers.fail("liveness", what);
                    }
                }
            }
            if !again {
                return;
            }
            self.submit_write_and_read(host, client, attempt);
        }
    }

    /// Creates a client that uses only the server of this host, and returns the index of the
    /// client.
    pub(crate) fn add_client_of_host(&mut self, host: usize) -> usize {
        let index = self.clients.len();
        self.world.set_current_actor(Participant::Client(index));
        let timeout = 10 * self.world.settings.t;
        let endpoints = vec![self.hosts[host].address.clone()];
        self.clients.push(VirtualClient::new(&mut self.world, index, endpoints, timeout));
        index
    }

    /// Waits until every removed member has learned of its removal. This can take a while if the
    /// leader that removed the member crashed before notifying it.
    fn wait_for_removal_notices(&mut self) {
        // The others disconnect it after 10 election timeouts. If it was still joining, it waits 3
        // more before it dials them.
        let give_up = self.world.time() + 15 * self.world.settings.t;
        if self.find_removed_member().is_some() {
            self.world.checkers.probe(Probe::RemovedUntold);
        }
        while let Some(id) = self.find_removed_member() {
            if self.world.time() >= give_up {
                let what = format!("after the faults, {id} did not learn that it was removed");
                self.world.checkers.fail("liveness", what);
            }
            if !self.run_briefly() {
                break;
            }
        }
    }

    /// Returns a member that is still running although it is not in the latest committed
    /// configuration, and that is able to find that out.
    fn find_removed_member(&mut self) -> Option<NodeId> {
        let (_, newest) = self.world.checkers.final_configuration()?;
        let stays = |id: &NodeId| newest.members.contains_key(id);
        let runs =
            |id: &NodeId| self.running_members().any(|(_, member)| member.identity().id == *id);
        // A removed member learns of its removal from any peer that it dials. Some of those may have
        // moved, so this is required only if most of its voters are running and are still members.
        let mut unaware = self.running_members().filter(|(_, member)| {
            let (own, known) = (member.identity().id, member.replica().raft().membership());
            let voters = known.voters.iter().chain(known.old_voters.iter().flatten());
            let others: BTreeSet<NodeId> = voters.copied().filter(|id| *id != own).collect();
            let telling = others.iter().filter(|id| stays(id) && runs(id)).count();
            !stays(&own) && 2 * telling > others.len()
        });
        unaware.next().map(|(_, member)| member.identity().id)
    }

    /// Stops the clients, waits for the cluster to converge, and checks that all members have the
    /// same state.
    pub(crate) fn finish_and_compare_members(&mut self) {
        self.stop_clients();
        self.wait_for_agreement(self.recovery_time_max());
        self.finish_etcd_clients();
        self.wait_for_removal_notices();
        // Wait again, because a removed member may have deposed the leader. This happens if it was
        // told to campaign before its removal.
        self.wait_for_agreement(self.recovery_time_max());
        self.read_all_files();
        match self.find_agreeing_members() {
            Ok(members) => {
                self.world.checkers.check_final_state(self.world.clock.now(), &members);
                self.compare_member_states(&members);
            }
            Err(why) => self.world.checkers.fail("liveness", why),
        }
    }

    /// Checks that each remaining lease expires soon after its TTL runs out, even though no client
    /// is writing. If the leader changes in the meantime, for example because a connection breaks,
    /// the wait starts over.
    pub(crate) fn wait_for_end_of_leases(&mut self) {
        while let Some((id, left)) = self.world.checkers.next_lease_end()
            && self.world.checkers.violation().is_none()
        {
            self.world.checkers.probe(Probe::LeaseIdle);
            // Allow for a leader whose clock runs slow.
            let time_limit =
                left * 1000 / (1000 - self.world.settings.skew) + self.world.settings.t;
            let (give_up, term) = (self.world.time() + time_limit, self.newest_term());
            while self.world.checkers.has_lease(id)
                && self.world.time() < give_up
                && self.run_briefly()
            {}
            self.wait_for_agreement(self.recovery_time_max());
            if self.world.checkers.has_lease(id) && self.newest_term() == term {
                let what =
                    format!("lease {id} had {left} ms left but still exists after {time_limit} ms");
                self.world.checkers.fail("lease ends", what);
            }
        }
    }

    /// Returns the highest term among the running leaders, as recorded in their last log entries.
    fn newest_term(&self) -> Option<Term> {
        let members = self.running_members().map(|(_, member)| member.replica().raft());
        members.filter(|raft| raft.is_leader()).map(|raft| raft.last_log_id().term).max()
    }

    /// Checks that members that have applied the same entries have identical state. This covers the
    /// message log, the key-value store, all sessions with their cached responses, and the
    /// committed configuration.
    fn compare_member_states(&mut self, members: &[(usize, Index)]) {
        let committed = self.world.checkers.final_configuration();
        let committed = committed.as_ref().map(|(at, members)| (*at, &**members));
        let state = |host: usize| {
            let replica = self.hosts[host].member()?.replica();
            let (membership, contents) =
                (replica.raft().membership(), self.hosts[host].store_contents()?);
            let sessions = replica.idle_machine().map(|machine| machine.sessions());
            let flaw = self.hosts[host].store_observer()?.flaw();
            let history = (replica.summary().format(), replica.summary().digest(), flaw);
            Some(((sessions, history), membership, replica.summary().final_membership(), contents))
        };
        let mut states = members.iter().map(|(host, _)| (*host, state(*host)));
        let Some((first, Some(one))) = states.next() else { return };
        if committed != Some(one.2) {
            let what = format!(
                "host {first} has the configuration {:?}, but {committed:?} is committed",
                one.2
            );
            return self.world.checkers.fail("state", what);
        }
        let different = states.find_map(|(host, other)| {
            let what = match other {
                None => "availability (the second is not running)",
                Some(other) if other.0 != one.0 => "sessions, format, log digest or flaw",
                Some(other) if other.1 != one.1 || other.2 != one.2 => "configuration",
                Some(other) if !other.3.messages.iter().eq(one.3.messages.iter()) => "message log",
                Some(other) if other.3.map != one.3.map => "keys and values",
                Some(_) => return None,
            };
            Some(format!("hosts {first} and {host} applied the same entries but differ in {what}"))
        });
        if let Some(what) = different {
            self.world.checkers.fail("state", what);
        }
    }

    /// Returns the host and the ID of each running member without which the other running members
    /// still have a quorum.
    fn spare_members(&self) -> Vec<(usize, NodeId)> {
        let running =
            Vec::from_iter(self.running_members().map(|(host, it)| (host, it.identity().id)));
        let is_spare = |spare: NodeId| {
            let stays = |id| id != spare && running.iter().any(|(_, running)| *running == id);
            self.running_members().all(|(_, it)| it.replica().raft().membership().is_quorum(stays))
        };
        running.iter().copied().filter(|(_, id)| is_spare(*id)).collect()
    }

    /// Restarts a stopped member at a new address, and later requests the update of its address through
    /// the host `via`, which is the member's own host only if it is the only voter.
    ///
    /// Its peers cannot distinguish it from a clone, so it must not follow any of them before the update.
    /// If a corrupt disk has meanwhile cost them their quorum, they cannot commit the update, and the
    /// member has to return to its old address.
    fn move_member(&mut self, host: usize, id: NodeId, via: usize) {
        let address = new_address(host);
        let old_address = std::mem::replace(&mut self.hosts[host].address, address.clone());
        self.run_until(self.world.time() + self.recovery_time_max());
        if let Some(leader) = self.hosts[host].raft().and_then(|raft| raft.leader())
            && via != host
        {
            let what =
                format!("{id} follows {leader} although {address} is not its recorded address");
            self.world.checkers.fail("new address", what);
        }
        self.world.checkers.probe(if via == host {
            Probe::OnlyVoterMoved
        } else {
            Probe::OneMoved
        });

        let has_corruption = (0..self.hosts.len()).any(|it| self.world.checkers.is_corrupt(it));
        if has_corruption && self.current_leader().is_none() {
            self.stop_server(host, false);
            self.hosts[host].address = old_address;
            return;
        }
        self.hosts[host].moved = true;
        let client = self.add_client_of_host(via);
        self.submit(
            client,
            Op::Change(MemberChange::Update { member: MemberName::Id(id), address }),
        );
    }

    /// Cuts the power of all servers once more while writes are in flight, and checks that no
    /// acknowledged write is lost. Sometimes a member comes back at a new address.
    pub(crate) fn test_last_power_cut(&mut self) {
        let Ok(&[(host, _), ..]) = self.find_agreeing_members().as_deref() else { return };
        let random = &mut random_stream(self.world.plan.seed, "last cut", 0);
        let client = self.add_client_of_host(host);
        for number in 0..1 + random.below(20) {
            let text = format!("before the last cut, {number}");
            self.submit(client, Op::Write(message(text.as_bytes())));
        }
        self.run_until(self.world.time() + random.below(30));

        let only_voter = self.current_leader().and_then(|leader| {
            let raft = self.hosts[leader].raft()?;
            raft.membership().is_quorum(|id| id == raft.id()).then_some((leader, raft.id()))
        });
        let spare = self.spare_members().into_iter().find(|(spare, _)| *spare != host);
        let members = Vec::from_iter(self.running_members().map(|(host, _)| host));
        self.blackout();
        self.world.checkers.probe(Probe::LastPowerCut);
        let mover = match random.below(6) {
            0 | 1 => only_voter.map(|(moved, id)| (moved, id, moved)),
            2 => spare.map(|(moved, id)| (moved, id, host)),
            _ => None,
        };
        if let Some((moved, id, via)) = mover {
            self.move_member(moved, id, via);
        }

        self.run_until(self.world.time() + 20);
        // A restart can reveal corruption that the page cache has hidden.
        let needs_repair = |host: &usize| {
            self.hosts[*host].member().is_none() && self.world.checkers.has_found_corruption(*host)
        };
        let is_changing = mover.is_some() || members.iter().any(needs_repair);
        let time_limit =
            if is_changing { self.change_time_max() } else { self.recovery_time_max() };
        let until = self.wait_for_agreement(time_limit);
        self.write_through_all_members(until);
        self.finish_and_compare_members();
    }
}

/// Returns `true` if retrying the failed operation can succeed. After an expired session, the
/// client opens a new one. After a full disk, the server soon notices that space is available
/// again.
fn can_succeed_later(error: &ClientError) -> bool {
    matches!(
        error.reason,
        Some(Reason::SessionExpired { .. } | Reason::DiskFull | Reason::CannotApply { .. })
    )
}
