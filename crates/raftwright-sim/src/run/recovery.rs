//! The recovery phase at the end of a run: all faults end, and the cluster must recover in time.

use std::collections::BTreeSet;

use raftwright_core::{Index, NodeId, Term, Time};
use raftwright_protocol::client_core::{ClientError, Op};
use raftwright_protocol::member_data::MEMBER_NAME;
use raftwright_protocol::{Address, Answer, MemberChange, MemberName, Reason};
use raftwright_server::server::Member;
use raftwright_store::message;

use super::state_files::HEALING_TIMEOUTS_MAX;
use crate::checkers::is_quorum;
use crate::client::VirtualClient;
use crate::client::workload::{KEYS, read_of_key};
use crate::cluster::Cluster;
use crate::host::{NEWEST_FORMAT, new_address};
use crate::network::{Delays, Participant};
use crate::plan::Reach;
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::trace::TraceEvent;
use crate::world::random::{random_stream, shuffle};

impl Cluster {
    /// Returns the milliseconds after the end of all faults within which every member must accept
    /// writes.
    const fn recovery_time_max(&self) -> u64 {
        10 * self.world.settings.t
    }

    /// Returns the time limit for recovery during a membership change, in milliseconds. It is
    /// longer, because the change may have to wait for a new member.
    const fn change_time_max(&self) -> u64 {
        30 * self.world.settings.t
    }

    /// Ends all faults of the simulated network and machines. In some runs only a majority of the
    /// servers comes back, and the others never do.
    pub(crate) fn end_all_faults(&mut self) {
        self.world.checkers.observer.record_event(|| TraceEvent::FaultsEnded);
        self.world.faults_ended = true;
        self.world.store_limits.lift_size_limits();
        self.world.network.delays = Delays::WITHOUT_FAULTS;
        self.world.network.remove_all_link_faults(&mut self.world.clock);
        for index in 0..self.hosts.len() {
            self.hosts[index].paused_until = Time(0);
            self.hosts[index].sim_disk.end_temporary_faults();
            self.world.set_current_actor(Participant::Host(index));
            self.hosts[index].complete_machine_job(&mut self.world);
            if self.world.disk_hangs_for_good(index) {
                self.stop_server(index, true);
            } else if self.hosts[index].newest_format < NEWEST_FORMAT {
                // From here on the newest program runs everywhere.
                self.stop_server(index, false);
            }
            self.start_server(index);
        }
        // A member with a wrong state is about to stop serving, so it is the minority that has failed.
        if !self.has_running_majority() || self.had_wrong_state() {
            self.restart_stopped_minority();
        }
        if self.world.settings.minority_stays_dead && !self.had_wrong_state() {
            self.stop_minority();
        }
    }

    /// Starts the servers that were to stay down, because the others have no majority without them.
    fn restart_stopped_minority(&mut self) {
        std::mem::take(&mut self.dead).into_iter().for_each(|host| self.start_server(host));
    }

    /// Stops a minority of the servers for good. Does nothing during a membership change, because
    /// the minority may be a majority of the new configuration.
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

    /// Runs the cluster for a while without requiring that it recovers. If more disks were damaged
    /// than a cluster survives, a majority may refuse its disks: the servers that run must be
    /// correct, but need not make progress.
    pub(crate) fn run_without_recovery_check(&mut self) {
        self.run_until(self.world.time() + self.recovery_time_max());
        self.inspect_disks();
    }

    /// Returns all hosts on which a member runs, with their members.
    fn running_members(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.hosts.iter().filter_map(|host| Some((host.index, host.member()?)))
    }

    /// Returns `true` if the servers that stay up have a majority in every configuration that one
    /// of them uses. Servers whose disks may be damaged, or that have stopped serving, do not count.
    pub(crate) fn has_running_majority(&self) -> bool {
        let lives = |id: NodeId| {
            let lasts = |host: &usize| {
                !self.dead.contains(host)
                    && !self.world.damage_plan.hosts().contains(host)
                    && !self.hosts[*host].has_stopped_serving()
            };
            self.running_members().any(|(host, member)| member.identity().id == id && lasts(&host))
        };
        let mut living =
            self.running_members().filter(|(host, _)| !self.dead.contains(host)).peekable();
        living.peek().is_some()
            && living.all(|(_, member)| is_quorum(member.replica().raft().membership(), lives))
    }

    /// Returns the milliseconds within which the cluster must recover, which are more during a
    /// membership change, and for a member that is many windows behind.
    pub(crate) fn recovery_timeout(&self) -> u64 {
        let usual =
            if self.is_changing() { self.change_time_max() } else { self.recovery_time_max() };
        usual + self.catch_up_delay()
    }

    /// Returns the milliseconds that slow event loops add until the shortest log has all committed entries.
    ///
    /// Small windows and slow event loops outlast the faults. A leader can send one window in each round trip, so
    /// no fixed time is enough for every backlog. Each of the two servers adds half of the longest delay on average.
    fn catch_up_delay(&self) -> u64 {
        let settings = &self.world.settings;
        let committed = self.world.checkers.committed_count() as u64;
        let round_trips = self.hosts.iter().filter_map(|host| host.raft()).map(|raft| {
            let backlog = committed.saturating_sub(raft.last_log_id().index.0);
            backlog / settings.core_config(raft.id()).inflight_appends_max as u64
        });
        round_trips.max().unwrap_or(0) * settings.input_delay_max
    }

    /// Runs the cluster until its members agree, and reports a violation if this takes too long.
    /// Returns the time limit.
    pub(crate) fn wait_for_agreement(&mut self, time_limit: u64) -> Time {
        let mut give_up = self.world.time() + time_limit;
        let healed_by = self.world.time() + HEALING_TIMEOUTS_MAX * self.world.settings.t;
        while let Err(why) =
            self.find_agreeing_members().and_then(|_| self.check_no_pending_change())
        {
            if self.world.time() < healed_by && self.is_healing() {
                give_up = self.world.time() + time_limit;
            }
            if self.world.time() >= give_up {
                if self.dead.is_empty() || self.has_running_majority() {
                    self.world.checkers.fail("liveness", format!("healed, but {why}"));
                } else {
                    // A membership change that was in progress has changed the majority.
                    self.restart_stopped_minority();
                    give_up = self.world.time() + time_limit;
                }
            }
            if !self.run_briefly() {
                break;
            }
        }
        if !self.world.network.link_faults.is_empty() {
            self.world
                .checkers
                .fail("simulator", "a link has a fault after the faults ended".into());
        }
        give_up
    }

    /// Checks that all members of the newest configuration run, agree and have nothing left to do.
    /// Returns their hosts and applied indexes. Members that stay down are left out.
    pub(crate) fn find_agreeing_members(&self) -> Result<Vec<(usize, Index)>, String> {
        let leader = self.running_members().find(|(_, member)| {
            let raft = member.replica().raft();
            raft.is_leader()
                && raft.commit_index().0 == self.world.checkers.committed_count() as u64
        });
        let leader = leader.ok_or("nobody leads")?.1.replica();
        let has_names = self.world.settings.schedule == Schedule::ChurnWhileTransferring;
        let recorded = leader.machine().member_data();
        let leader = leader.raft();
        let membership = leader.membership();
        if membership.pending_change.is_some() || membership.is_joint() {
            return Err(format!("a change goes on: {membership}"));
        }
        let mut agreed = Vec::new();
        // An invited server need not exist.
        for (id, peer) in membership.members.iter().filter(|(_, peer)| !peer.is_invited()) {
            let found = self.running_members().find(|(_, member)| member.identity().id == *id);
            let Some((host, member)) = found else {
                let at = self.host_at(&peer.address);
                let is_dead = at.is_some_and(|host| self.dead.contains(&host));
                let mut ids =
                    membership.members.iter().filter(|(_, it)| it.incarnation == peer.incarnation);
                let own = ids.find_map(|(id, _)| self.world.checkers.host_of(*id));
                let is_lost = own.is_some_and(|host| self.lost.contains(&host));
                // A server may refuse its disk before its first start with this id.
                let is_down = own.or(at).is_some_and(|host| self.world.checkers.is_down(host));
                if is_dead || is_lost || is_down {
                    continue;
                }
                return Err(format!("{id} does not run"));
            };
            let (applied, due) = (member.replica().applied_index(), leader.last_log_id().index);
            if applied != due || member.replica().raft().last_log_id() != leader.last_log_id() {
                return Err(format!("{id} has applied {applied} of {due}"));
            }
            if let Some(lost) = member.replica().raft().lost_through() {
                return Err(format!("{id} has all entries, and still waits for {lost}"));
            }
            // A snapshot counts as applied before a database is filled from it.
            if member.replica().is_machine_busy() {
                return Err(format!("the state machine of {id} is still at work"));
            }
            let own = &self.hosts[host];
            if let Some(damage) = member.replica().machine().damage()
                && (self.must_heal(own) || own.has_stopped_serving())
            {
                return Err(format!("{id} has not healed: {damage}"));
            }
            if own.moved && own.address != peer.address {
                return Err(format!("{id} is at {}, and not {}", own.address, peer.address));
            }
            let name = recorded.get(id).and_then(|data| data.get(MEMBER_NAME));
            if name != has_names.then_some(&own.address) {
                return Err(format!("{id} at {} has the recorded name {name:?}", own.address));
            }
            if member.replica().machine().member_data() != recorded {
                return Err(format!("{id} has recorded other data of the members than the leader"));
            }
            agreed.push((host, applied));
        }
        Ok(agreed)
    }

    /// Writes through every member, and checks that all writes are acknowledged before `until`, or
    /// somewhat later on a wide-area network. It uses one member after the other. A short run uses
    /// all at once, which takes less time.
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
                    // Each client first has to connect, which takes long there.
                    until = until + self.world.settings.t / 2;
                }
            }
        }
        let (now, until) = (self.world.time(), until.max(grace));
        if now > until {
            let what = format!(
                "it took {} ms too long until every member had taken a write",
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

    /// Submits a write and a linearizable read of one client.
    fn submit_write_and_read(&mut self, host: usize, client: usize, attempt: u64) {
        let text = format!("after all, through {host}, client {client}, {attempt}");
        self.submit(client, Op::Write(message(text.as_bytes())));
        self.submit(client, read_of_key(KEYS[host % KEYS.len()]));
    }

    /// Waits until all operations of a client have succeeded. Before `grace`, every failed one is
    /// repeated.
    fn wait_for_acknowledgements(&mut self, host: usize, client: usize, grace: &mut Time) {
        let give_up = self.world.time() + self.recovery_time_max();
        let mut healings = self.world.checkers.healing_count();
        for attempt in 1.. {
            while self.clients[client].pending() > 0 {
                if !self.run_briefly() {
                    return;
                }
            }
            if !self.dead.is_empty() && !self.has_running_majority() {
                // A membership change that was in progress has changed the majority.
                self.restart_stopped_minority();
                *grace = self.world.time() + self.change_time_max();
            }
            if healings < self.world.checkers.healing_count() || self.is_healing() {
                // A damaged file can be found at any time, also by the leader.
                healings = self.world.checkers.healing_count();
                self.wait_for_agreement(self.recovery_time_max());
                *grace = self.world.time() + self.change_time_max();
            }
            let now = self.world.time();
            let mut again = false;
            for (op, result) in self.clients[client].take_ended() {
                match result.as_ref().map(|success| &success.answer) {
                    // A client may ask for the outcome of a write that got no answer.
                    Ok(Answer::Written { .. } | Answer::Read(_) | Answer::WriteResult(_)) => {}
                    // A removal may have been in progress until now, although its client had gone.
                    Err(ClientError { reason: Some(Reason::Removed { .. }), .. })
                        if self.hosts[host].member().is_none() => {}
                    Err(error) if now < *grace || can_succeed_later(error) && now < give_up => {
                        again = true
                    }
                    // Damage can be found at any time.
                    Err(_) if self.world.checkers.has_found_damage(host) => return,
                    _ => {
                        let address = &self.hosts[host].address;
                        let what = format!("healed, but {op:?} by {address} -> {result:?}");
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

    /// Waits until every removed member is notified of its removal. Its leader may have died before
    /// it could do so.
    fn wait_for_removal_notices(&mut self) {
        let give_up = self.world.time() + 12 * self.world.settings.t;
        if self.find_removed_member().is_some() {
            self.world.checkers.probe(Probe::RemovedUntold);
        }
        while let Some(id) = self.find_removed_member() {
            if self.world.time() >= give_up {
                let what = format!("healed, but {id} has not heard that it was removed");
                self.world.checkers.fail("liveness", what);
            }
            if !self.run_briefly() {
                break;
            }
        }
    }

    /// Returns a member that still runs, but is not in the newest committed configuration.
    fn find_removed_member(&mut self) -> Option<NodeId> {
        let (_, newest) = self.world.checkers.final_configuration()?;
        let stays = |id: &NodeId| newest.members.contains_key(id);
        let runs =
            |id: &NodeId| self.running_members().any(|(_, member)| member.identity().id == *id);
        // A removed member can find out only if most of the other voters in its configuration run
        // and are still members.
        let mut unaware = self.running_members().filter(|(_, member)| {
            let (own, known) = (member.identity().id, member.replica().raft().membership());
            let voters = known.voters.iter().chain(known.old_voters.iter().flatten());
            let others: BTreeSet<NodeId> = voters.copied().filter(|id| *id != own).collect();
            let telling = others.iter().filter(|id| stays(id) && runs(id)).count();
            !stays(&own) && 2 * telling > others.len()
        });
        unaware.next().map(|(_, member)| member.identity().id)
    }

    /// Lets all client operations end, and checks that all members have the same state.
    pub(crate) fn finish_and_compare_members(&mut self) {
        self.stop_clients();
        self.wait_for_agreement(self.recovery_time_max());
        self.wait_for_removal_notices();
        // A removed member may have ended a leadership, because it was told to campaign before its
        // removal.
        self.wait_for_agreement(self.recovery_time_max());
        self.read_all_files();
        match self.find_agreeing_members() {
            Ok(members) => {
                self.world.checkers.check_final_state(self.world.clock.now(), &members);
                self.compare_member_states(&members);
                if let Some((host, _)) = members.first() {
                    self.watchers.finish(&mut self.world.checkers, &self.hosts[*host]);
                }
            }
            Err(why) => self.world.checkers.fail("liveness", why),
        }
    }

    /// Checks that each remaining lease ends soon after its time, although no client writes any more. A
    /// connection may still break and end a leadership; then the wait begins again.
    pub(crate) fn wait_for_end_of_leases(&mut self) {
        while let Some((id, left)) = self.world.checkers.next_lease_end()
            && self.world.checkers.violation().is_none()
        {
            self.world.checkers.probe(Probe::LeaseIdle);
            // The clock of the leader may be slow.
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
                    format!("lease {id} had {left} ms left, and exists {time_limit} ms later");
                self.world.checkers.fail("lease ends", what);
            }
        }
    }

    /// Returns the newest term in which a running member leads.
    fn newest_term(&self) -> Option<Term> {
        let members = self.running_members().map(|(_, member)| member.replica().raft());
        members.filter(|raft| raft.is_leader()).map(|raft| raft.last_log_id().term).max()
    }

    /// Checks that members that have applied the same entries have the same state: every byte of
    /// the text log, all sessions with their answers, and the committed configuration.
    fn compare_member_states(&mut self, members: &[(usize, Index)]) {
        let committed = self.world.checkers.final_configuration();
        let committed = committed.as_ref().map(|(at, members)| (*at, &**members));
        let state = |host: usize| {
            let replica = self.hosts[host].member()?.replica();
            let (membership, contents) =
                (replica.raft().membership(), self.hosts[host].store_contents()?);
            let sessions = replica.machine().sessions();
            let flaw = self.hosts[host].store_observer()?.flaw();
            let history = (replica.machine().format(), replica.machine().digest(), flaw);
            Some(((sessions, history), membership, replica.final_membership(), contents))
        };
        let states = members.iter().map(|(host, _)| (*host, state(*host)));
        // A member keeps its damaged file if the others are no majority without it.
        let is_damaged = |host: usize| {
            self.hosts[host].member().is_some_and(|it| it.replica().machine().damage().is_some())
        };
        let mut states = states.filter(|(host, state)| {
            let map = state.as_ref().and_then(|state| state.3.map.as_ref());
            map.is_none_or(|map| map.is_whole() || !is_damaged(*host))
        });
        let Some((first, Some(one))) = states.next() else { return };
        if committed != Some(one.2) {
            let what = format!("host {first} knows {:?}, and committed is {committed:?}", one.2);
            return self.world.checkers.fail("state", what);
        }
        let different = states.find_map(|(host, other)| {
            let what = match other {
                None => "whether it runs",
                Some(other) if other.0 != one.0 => "its sessions, its format or its flaw",
                Some(other) if other.1 != one.1 || other.2 != one.2 => "its configuration",
                Some(other) if !other.3.messages.iter().eq(one.3.messages.iter()) => "its messages",
                Some(other) if other.3.map != one.3.map => "its values",
                Some(_) => return None,
            };
            Some(format!("hosts {first} and {host} have applied the same; {what} differ"))
        });
        if let Some(what) = different {
            self.world.checkers.fail("state", what);
        }
    }

    /// Gives new addresses to servers that are off, all at once, and lists these addresses in their settings.
    fn move_members_to_new_addresses(&mut self, hosts: &[usize]) {
        let parsed = |host: &usize| new_address(*host).parse().expect("an address");
        let cluster: Vec<Address> = hosts.iter().map(parsed).collect();
        for index in hosts {
            let host = &mut self.hosts[*index];
            (host.address, host.cluster, host.moved) = (new_address(*index), cluster.clone(), true);
            self.world.checkers.address_changed(*index, new_address(*index));
        }
        self.world.checkers.probe(Probe::AllMoved);
    }

    /// Returns the running members that the other running members do not need for a quorum, with their hosts.
    fn spare_members(&self) -> Vec<(usize, NodeId)> {
        let running =
            Vec::from_iter(self.running_members().map(|(host, it)| (host, it.identity().id)));
        let is_spare = |spare: NodeId| {
            let stays = |id| id != spare && running.iter().any(|(_, running)| *running == id);
            self.running_members().all(|(_, it)| it.replica().raft().membership().is_quorum(stays))
        };
        running.iter().copied().filter(|(_, id)| is_spare(*id)).collect()
    }

    /// Starts one member at a new address that only its own list names. Its peers cannot tell it from a copy of its
    /// directory, so it must stay out until a client changes its address.
    fn move_one_member(&mut self, host: usize, id: NodeId, peer: usize) {
        let address = new_address(host);
        let moved = &mut self.hosts[host];
        moved.cluster.push(address.parse().expect("an address"));
        (moved.address, moved.moved) = (address.clone(), true);
        self.run_until(self.world.time() + self.recovery_time_max());
        if let Some(leader) = self.hosts[host].raft().and_then(|raft| raft.leader()) {
            let what = format!("{id} follows {leader} at {address}, which nobody has confirmed");
            self.world.checkers.fail("new address", what);
        }
        let client = self.add_client_of_host(peer);
        self.submit(
            client,
            Op::Change(MemberChange::Update { member: MemberName::Id(id), address }),
        );
        self.world.checkers.probe(Probe::OneMoved);
    }

    /// Cuts the power of all servers once more, in the middle of writes, and checks that all
    /// acknowledged data is still there.
    pub(crate) fn test_last_power_cut(&mut self) {
        let Ok(&[(host, _), ..]) = self.find_agreeing_members().as_deref() else { return };
        let random = &mut random_stream(self.world.plan.seed, "last cut", 0);
        let client = self.add_client_of_host(host);
        for number in 0..1 + random.below(20) {
            let text = format!("before the last cut, {number}");
            self.submit(client, Op::Write(message(text.as_bytes())));
        }
        self.run_until(self.world.time() + random.below(30));
        let members: Vec<usize> = self.running_members().map(|(host, _)| host).collect();
        // The only voter of a cluster does not start at a new address.
        let has_only_voter = self.running_members().any(|(_, member)| {
            member.replica().raft().membership().is_quorum(|id| id == member.identity().id)
        });
        let spare = self.spare_members().into_iter().find(|(spare, _)| *spare != host);
        self.blackout();
        self.world.checkers.probe(Probe::LastPowerCut);
        let kind = random.below(6);
        if kind < 2 && !has_only_voter {
            self.move_members_to_new_addresses(&members);
        } else if let (2, Some((moved, id))) = (kind, spare) {
            self.move_one_member(moved, id, host);
        }
        self.run_until(self.world.time() + 20);
        // The configuration receives the new addresses one after another.
        let has_moves = self.hosts.iter().any(|host| host.moved);
        let time_limit = if has_moves { self.change_time_max() } else { self.recovery_time_max() };
        let until = self.wait_for_agreement(time_limit);
        self.write_through_all_members(until);
        self.finish_and_compare_members();
    }
}

/// Returns `true` if a client's failed operation can succeed later: a new session is opened, and a
/// disk that has room again is noticed soon.
fn can_succeed_later(error: &ClientError) -> bool {
    matches!(error.reason, Some(Reason::SessionExpired { .. } | Reason::DiskFull))
}
