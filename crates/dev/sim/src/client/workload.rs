//! The random workload of the simulated clients. Operations are drawn one at a time during the run.
//!
//! There are three kinds of clients, in order of their index:
//!
//! - Ordinary clients read, write and watch.
//! - Admin clients change the membership and transfer leadership.
//! - Some runs have one greedy client, which floods the servers with reads to test fair queuing.
//!
//! The checkers identify a write by its bytes, so the workload avoids generating the same command
//! twice.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_protocol::Consistency::{self, Linearizable, Local};
use raftwright_protocol::client_core::Op;
use raftwright_protocol::credential::Credential;
use raftwright_protocol::users::{AdminCommand, CERTIFICATE_PREFIX, Permission, Scope, UserId};
use raftwright_protocol::{IdempotencyKey, MemberChange, MemberName, Request, WaitCondition};
use raftwright_replica::replica::ClientLimits;
use raftwright_store::{
    self as store, COUNT, Command, Compare, CompareOp, Keys, Only, PRINT, Query, Range, Test, Txn,
    message,
};

use crate::client::VirtualClient;
use crate::cluster::{Cluster, initial_addresses};
use crate::host::{Host, address, alternative_address};
use crate::network::Participant;
use crate::plan::{Reach, Storage};
use crate::probes::Probe;
use crate::schedule::Schedule;
use crate::world::clock::ScheduledEvent;
use crate::world::random::{pick, random_stream};

/// Keys that all clients read and write with single-key operations.
pub(crate) const KEYS: [&[u8]; 3] = [b"beer", b"wine", b"water"];

/// Keys for multi-key transactions. They sort after [`KEYS`], so that an open-ended range delete
/// that starts at one of these keys does not delete [`KEYS`].
pub(super) const TXN_KEYS: [&[u8]; 5] = [b"yard/1", b"yard/2", b"yard/3", b"yard/4", b"yard/5"];

/// One in this many runs has a greedy client.
const GREEDY_ONE_IN: u64 = 8;

/// Name of the user with limited permissions, and of that user's role.
pub(crate) const USER: &str = "alice";

/// Number of reads that the greedy client submits at once.
const GREEDY_READS: usize = 200;

/// Limits on client requests, low enough for a single greedy client to reach them.
pub(crate) const CLIENT_LIMITS: ClientLimits =
    ClientLimits { quantum: 64, shared_max: 64, unread_bytes_max: 256 << 20 };

impl Cluster {
    /// Creates all clients, and schedules their first operations.
    pub(crate) fn create_clients(&mut self) {
        let greedy = random_stream(self.world.plan.seed, "greedy", 0).below(GREEDY_ONE_IN) == 0;
        for index in 0..self.world.first_greedy() + usize::from(greedy) {
            self.world.set_current_actor(Participant::Client(index));
            let client = self.new_client(index);
            self.clients.push(client);
            let delay = self.world.random.below(self.world.settings.t);
            self.world.clock.schedule_after(delay, ScheduledEvent::NextOperation { client: index });
        }
    }

    fn new_client(&mut self, index: usize) -> VirtualClient {
        let settings = &self.world.settings;
        let hosts = settings.initial_members + settings.joiners;
        let mut endpoints: Vec<String> = (0..hosts).map(address).collect();
        let first = self.world.random.below(endpoints.len() as u64) as usize;
        endpoints.rotate_left(first);
        let timeout = [settings.t, 5 * settings.t][self.world.random.below(2) as usize];
        let mut user = UserId::ROOT;
        if self.world.is_limited(index) {
            user = UserId::of_certificate(USER);
            let credential = Credential { user, ..Credential::default() };
            self.world.network.credentials.insert(Participant::Client(index), credential);
        }
        let local = self.new_local_caller(index, user, timeout);
        VirtualClient { local, ..VirtualClient::new(&mut self.world, index, endpoints, timeout) }
    }

    /// Returns a command that appends a new, unique message to the message log.
    fn next_message(&mut self) -> Bytes {
        self.messages += 1;
        // Some messages span several disk pages, which makes torn writes more likely.
        let large = self.world.random.below(10) == 0;
        // `CrashAll` needs torn writes, and a write that fits in one sector cannot be torn.
        let least = if self.world.settings.schedule == Schedule::CrashAll { 1500 } else { 0 };
        let padding = if large { self.world.random.below(9000) } else { least };
        let padding = " beer".repeat(padding as usize / 5);
        message(format!("message {}{padding}", self.messages).as_bytes())
    }

    /// Returns a read, put or compare-and-swap on one of the shared [`KEYS`]. No value is written
    /// twice.
    fn key_operation(&mut self) -> Op {
        let (t, random) = (self.world.settings.t, &mut self.world.random);
        let key_index = random.below(self.values.len() as u64) as usize;
        let key = Bytes::from_static(KEYS[key_index]);
        let what = random.below(10);
        if what < 5 {
            let query = Query::Range(Range::of(Keys::One(key))).encode();
            let consistency = pick(random, [Linearizable, Linearizable, Linearizable, Local]);
            let wait = WaitCondition { after: random.below(9), within: random.below(2 * t) as u32 };
            let wait = (what == 0).then_some(wait);
            return Op::Send(Request::Read { query, consistency, wait });
        }
        self.messages += 1;
        let (old, new) = (self.values[key_index], self.messages);
        self.values[key_index] = new;
        let new = new.to_string();
        let txn = match what {
            5..8 => Txn::put(key, new),
            _ => Txn::cas(key, Some(old.to_string().into()), new),
        };
        Op::Write(Command::from(txn).encode())
    }

    /// Occasionally returns a write with an idempotency key. It is a new write, a repeat of a
    /// recent write by any client, or a different command that reuses the key of a recent write.
    fn random_keyed_write(&mut self, index: usize) -> Option<Op> {
        let world = &mut self.world;
        if !world.settings.has_keys || index >= world.settings.clients || world.random.below(3) > 0
        {
            return None;
        }
        let (is_limited, what) = (world.is_limited(index), world.random.below(10));
        let recent = self.keyed_writes.iter().rev().nth(world.random.below(6) as usize).cloned();
        let name = self.messages.to_string();
        let new_key = |retention| IdempotencyKey::new(name, retention).expect("a valid key");
        let key = match (what, recent) {
            (0..4, Some((was_limited, key, command))) if was_limited == is_limited => {
                return Some(Op::KeyedWrite(key, command));
            }
            // The same user reuses the key by mistake, or another user happens to choose it.
            (0..5, Some((_, key, _))) => key,
            // This key expires during the run, so it is not recorded for repeats.
            (5..7, _) => {
                let retention = Duration::from_millis(1 + world.random.below(world.settings.t));
                return Some(Op::KeyedWrite(new_key(retention), self.next_message()));
            }
            _ => new_key(IdempotencyKey::RETENTION_MAX),
        };
        let is_message = world.random.below(2) == 0;
        let command = if is_message { self.next_message() } else { self.random_transaction() };
        self.keyed_writes.push((is_limited, key, command.clone()));
        Some(Op::KeyedWrite(key, command))
    }

    /// Returns a transaction that compares and changes several keys. No two transactions are equal.
    fn random_transaction(&mut self) -> Bytes {
        self.messages += 1;
        let (number, revision) = (self.messages, self.world.checkers.map_revision());
        let random = &mut self.world.random;
        let compares =
            (0..random.below(3)).map(|_| random_condition(random, number, revision)).collect();
        let mut ops = |least: u64| -> Vec<store::TxnOp> {
            let count = least + random.below(3);
            (0..count).map(|position| random_op(random, number, position < least)).collect()
        };
        let txn = Txn { compares, success: ops(1), failure: ops(0) };
        Command::from(txn).encode()
    }

    /// Returns a range read at the current revision or an older one.
    fn random_range_read(&mut self) -> Op {
        let (newest, random) = (self.world.checkers.map_revision(), &mut self.world.random);
        let range = Range {
            keys: random_keys(random),
            // 0 means the current revision. The result is sometimes a future revision.
            revision: pick(random, [0, 1, 1]) * (newest + 2).saturating_sub(random.below(30)),
            limit: pick(random, [0, 0, 2]),
            only: pick(random, [Only::All, Only::All, Only::Keys, Only::Count]),
            omits_large: false,
        };
        let consistency = pick(random, [Linearizable, Linearizable, Local]);
        read(&Query::Range(range), consistency)
    }

    /// Makes a client poll its watch. If it has none, it starts one on random keys at a recent
    /// revision.
    fn watch_keys(&mut self, index: usize) {
        let (newest, t) = (self.world.checkers.map_revision(), self.world.settings.t);
        let random = &mut self.world.random;
        let after = newest.saturating_sub(random.below(6)).max(1);
        let (keys, within) = (random_keys(random), random.below(2 * t) as u32);
        self.clients[index].watch(&mut self.world, keys, after, within);
    }

    /// Submits a burst of reads for the greedy client, once its previous burst has finished.
    fn submit_many_reads(&mut self, index: usize) {
        if self.resting || self.world.faults_ended {
            return;
        }
        let delay = self.world.random.below(self.world.settings.t);
        self.world.clock.schedule_after(delay, ScheduledEvent::NextOperation { client: index });
        self.clients[index].take_ended();
        if self.clients[index].pending() == 0 {
            self.world.checkers.probe(Probe::Greedy);
            for _ in 0..GREEDY_READS {
                self.submit(index, read(&Query::Count, Linearizable));
            }
        }
    }

    /// Chooses and submits the next operation of a simulated client.
    pub(crate) fn submit_next_operation(&mut self, index: usize) {
        self.world.set_current_actor(Participant::Client(index));
        self.maybe_cancel_local_calls(index);
        if index >= self.world.first_greedy() {
            return self.submit_many_reads(index);
        }
        let admin = index >= self.world.settings.clients;
        let every = self.world.settings.change_every;
        if self.resting || admin && (self.world.faults_ended || every == 0) {
            return;
        }
        let pause = match (admin, self.world.faults_ended) {
            (true, _) => every,
            // Pause long enough for all members to reach the same state between writes.
            (false, true) if self.world.settings.reach == Reach::Wide => 2 * self.world.settings.t,
            (false, true) => 400,
            (false, false) => self.world.settings.think_every,
        };
        let delay = self.world.random.below(2 * pause);
        self.world.clock.schedule_after(delay, ScheduledEvent::NextOperation { client: index });
        self.clients[index].take_ended();

        let pending = self.clients[index].pending();
        let command = self.random_admin_command(index).filter(|_| pending <= 4);
        let op = if let Some(command) = command {
            Op::Administer(command)
        } else if pending <= 4
            && let Some(command) =
                self.random_compaction(index).or_else(|| self.random_lease_command(index))
        {
            match command {
                Command::RenewLeases(_) => Op::Send(Request::without_session(command.encode())),
                _ => Op::Write(command.encode()),
            }
        } else if pending <= 4
            && let Some(op) = self.random_keyed_write(index)
        {
            op
        } else if pending <= 4
            && let Some(op) = self.random_revert(index)
        {
            op
        } else if admin {
            if pending > 0 {
                return;
            }
            self.random_change(index)
        } else {
            match self.world.random.below(40) {
                _ if pending > 4 => return,
                0 => Op::Write(message(COUNT)),
                1 => Op::Write(message(PRINT)),
                2 => Op::Send(Request::Members),
                3 => Op::Send(Request::STATUS),
                4 if pending == 0 => Op::EndSession,
                5 if self.world.settings.snapshots.is_some() => Op::Send(Request::Snapshot),
                6..15 => self.key_operation(),
                15..21 => Op::Write(self.random_transaction()),
                21..24 => self.random_range_read(),
                24..27 => return self.watch_keys(index),
                27..33 if self.world.settings.has_queue => self.queue_operation(),
                // A store with files needs many writes to the key-value store to exercise them.
                27..36 if self.world.settings.has_files => Op::Write(self.random_transaction()),
                _ => Op::Write(self.next_message()),
            }
        };
        self.submit(index, op);
    }

    /// Occasionally returns an admin command that changes the permissions of the limited user. It
    /// uses a separate random stream, so that runs without users are unaffected.
    fn random_admin_command(&self, index: usize) -> Option<AdminCommand> {
        let is_root = index < self.world.settings.clients && !self.world.is_limited(index);
        if !self.world.settings.has_users || !is_root {
            return None;
        }
        let number = self.world.time().0 * 64 + index as u64;
        let random = &mut random_stream(self.world.plan.seed, "administration", number);
        let (role, user) = (String::from(USER), format!("{CERTIFICATE_PREFIX}{USER}"));
        let roles = BTreeSet::from([role.clone()]);
        // A user without permissions only ever gets rejections, which tests little. In that case,
        // draw from the commands that set a role or a user, so that the user soon has permissions
        // again.
        let choices = if self.world.checkers.user_has_rights() { 60 } else { 7 };
        Some(match random.below(choices) {
            0..3 => AdminCommand::SetRole { name: role, permissions: random_permissions(random) },
            3..6 => AdminCommand::SetUser { name: user, roles },
            6 => AdminCommand::SetRole { name: role, permissions: Vec::new() },
            7 => AdminCommand::ChangeUser { name: user, granted: Vec::new(), revoked: vec![role] },
            8 => AdminCommand::RemoveUser { name: user },
            9 => AdminCommand::RemoveRole { name: role },
            10 if number.is_multiple_of(2) => {
                AdminCommand::AddTokens([([number as u8; 16], u64::MAX)].into())
            }
            10 => AdminCommand::SetPassword { name: user, hash: number.to_string() },
            11 => AdminCommand::SetAuthEnabled(random.below(2) == 0),
            _ => return None,
        })
    }

    /// Returns an ID that no lease has. It makes a command distinct, so that the checkers can tell
    /// commands apart.
    pub(crate) const fn unique_lease_id(&mut self) -> u64 {
        self.messages += 1;
        (1 << 40) + self.messages
    }

    /// Occasionally returns a command that grants, renews, revokes or uses a lease. It uses a
    /// separate random stream, so that runs without leases are unaffected.
    fn random_lease_command(&mut self, index: usize) -> Option<Command> {
        let is_client = index < self.world.settings.clients;
        if !self.world.settings.has_leases || !is_client || self.world.faults_ended {
            return None;
        }
        let (now, t) = (self.world.time().0, self.world.settings.t);
        let random = &mut random_stream(self.world.plan.seed, "leases", now * 64 + index as u64);
        let newest = self.leases;
        let lease = newest.saturating_sub(random.below(3)).max(1);
        let unique = self.unique_lease_id();
        let renew = |id| Command::RenewLeases(vec![id, unique]);
        let leader = self.current_leader().and_then(|host| self.hosts[host].member());
        if leader.is_some_and(|leader| leader.replica().is_machine_busy())
            && let Some((ends_next, _)) = self.world.checkers.next_lease_end()
            && random.below(2) == 0
        {
            // Provoke a race: the lease may expire while this renewal waits for the busy state
            // machine.
            return Some(renew(ends_next));
        }
        Some(match random.below(16) {
            0 | 6 => {
                self.leases += 1;
                Command::GrantLease { id: self.leases, ttl_ms: t / 2 + random.below(3 * t) }
            }
            1 | 2 if newest > 0 => renew(lease),
            7 => renew(self.world.checkers.next_lease_end()?.0),
            3 if newest > 0 && random.below(4) == 0 => {
                // Skip an ID, so that the same lease is never revoked twice.
                self.leases += 1;
                Command::RevokeLease(newest)
            }
            3..6 if newest > 0 => {
                let (key, value) = (random_key(random), Some(unique.to_string().into()));
                let success = vec![store::TxnOp::Update { key, value, lease: Some(lease) }];
                Command::Txn(Txn { success, ..Txn::default() })
            }
            _ => return None,
        })
    }

    /// Occasionally returns a history compaction. It uses a separate random stream, so that runs
    /// without compactions are unaffected.
    fn random_compaction(&mut self, index: usize) -> Option<Command> {
        if !self.world.settings.has_compactions || index >= self.world.settings.clients {
            return None;
        }
        let number = self.world.time().0 * 64 + index as u64;
        let random = &mut random_stream(self.world.plan.seed, "compaction", number);
        // This is sometimes a future revision.
        let revision = (self.world.checkers.map_revision() + 1).saturating_sub(random.below(5));
        // Revisions must increase, so that the checkers can tell the commands apart.
        if random.below(6) > 0 || revision <= self.compacted {
            return None;
        }
        self.compacted = revision;
        let compacts = revision > 2 && random.below(4) > 0;
        Some(if compacts { Command::Compact(revision) } else { Command::DiscardHistory(revision) })
    }

    /// Submits an operation of a client.
    pub(crate) fn submit(&mut self, index: usize, op: Op) {
        self.world.set_current_actor(Participant::Client(index));
        self.clients[index].submit(&mut self.world, op);
    }

    /// Returns a random operation for an admin client, usually a membership change or a leadership
    /// transfer. With [`Schedule::ChurnWhileTransferring`], the second admin client transfers
    /// leadership instead of changing the membership.
    fn random_change(&mut self, index: usize) -> Op {
        if self.world.settings.mixed_versions && self.world.random.below(4) == 0 {
            return Op::Send(Request::FinishUpgrade);
        }
        let initial_members = self.world.settings.initial_members as u64;
        let hosts = initial_members + self.world.settings.joiners as u64;
        if self.world.settings.verify_interval.is_some() && self.world.random.below(4) == 0 {
            // The member need not have stopped serving. If it merely lags behind, it installs the
            // snapshot.
            let member = address(self.world.random.below(hosts) as usize);
            let resyncs = self.world.random.below(2) == 0;
            return Op::Send(if resyncs { Request::Resync { member } } else { Request::Verify });
        }
        let transfers = index == self.world.settings.clients + 1
            && self.world.settings.schedule == Schedule::ChurnWhileTransferring;
        let random = &mut self.world.random;
        let what = if transfers { 10 + random.below(2) } else { random.below(12) };
        let at = random.below(hosts);
        let named = || MemberName::Address(address(at as usize));
        let add = |host: u64| MemberChange::Add(address(host as usize));
        let may_remove_host = self.world.corruption_plan.may_remove_host(at as usize);
        Op::Change(match what {
            2 | 3 if self.world.settings.has_invitations => {
                // Prefer high indexes, which belong to servers that are waiting to be added.
                let address = address(at.max(random.below(hosts)) as usize);
                match random.below(3) {
                    0 => MemberChange::AddLearner(address),
                    kind => MemberChange::Invite { address, is_learner: kind == 1 },
                }
            }
            0..=2 if hosts > initial_members => {
                add(initial_members + random.below(hosts - initial_members))
            }
            4 | 5 if may_remove_host => MemberChange::Remove(named()),
            6 if may_remove_host => MemberChange::Demote(named()),
            7 if may_remove_host && hosts > initial_members => {
                let new =
                    address((initial_members + random.below(hosts - initial_members)) as usize);
                MemberChange::Replace { old: named(), new }
            }
            8 if self.replace_host(at as usize) => {
                MemberChange::Replace { old: named(), new: address(at as usize) }
            }
            9 => {
                // Move the member to its alternative address, or back to its usual one.
                let (one, other) = (address(at as usize), alternative_address(at as usize));
                let (from, to) = pick(&mut self.world.random, [(&one, &other), (&other, &one)]);
                let member = MemberName::Address(from.clone());
                MemberChange::Update { member, address: to.clone() }
            }
            10 => return Op::Send(Request::Transfer { to: None }),
            11 => return Op::Send(Request::Transfer { to: Some(address(at as usize)) }),
            _ => add(at),
        })
    }

    /// Simulates the permanent loss of a machine, and starts a replacement with an empty disk at
    /// the same address. Only a host in the corruption plan can be lost. Returns `true` if `host`
    /// is lost, whether by this call or an earlier one.
    fn replace_host(&mut self, host: usize) -> bool {
        let initial_members = self.world.settings.initial_members;
        let is_member = |host: usize| self.hosts[host].member().is_some();
        // With `Storage::Exceeded`, the disks of all other members may be corrupt too, so this
        // host's copy of the data may be needed.
        let is_spare = self.world.settings.storage == Storage::Tolerated
            && self.world.corruption_plan.hosts().contains(&host);
        let may_be_lost = is_spare && (0..initial_members).all(is_member) && is_member(host);
        if may_be_lost && self.lost.insert(host) {
            self.stop_server(host, true);
            let replacement = self.hosts.len();
            let disk = random_stream(self.world.plan.seed, "disk", replacement as u64).next_u64();
            // Half of the replacements are configured like the first server of a new cluster, with
            // only their own address in the list.
            let is_alone = disk.is_multiple_of(2);
            let own = || vec![address(host).parse().expect("an address")];
            let list = if is_alone { own() } else { initial_addresses(initial_members) };
            let mut new_host = Host::new(replacement, list, disk);
            (new_host.address, new_host.is_reachable) = (address(host), is_alone);
            self.hosts.push(new_host);
            self.world.add_clock();
            self.world.clock.schedule_after(0, ScheduledEvent::Start { host: replacement });
            self.world.checkers.probe(Probe::DiskLost);
        }
        self.lost.contains(&host)
    }

    /// Returns `true` while a membership change is requested or in progress.
    pub(crate) fn is_changing(&self) -> bool {
        let mut memberships = self.hosts.iter().filter_map(|host| Some(host.raft()?.membership()));
        self.check_no_pending_change().is_err()
            || memberships.any(|it| {
                it.pending_change.is_some()
                    || it.is_joint()
                    || it.members.keys().any(|id| it.readmitted_as(*id).is_some())
            })
    }

    /// Returns an error if an admin client still has an operation in progress.
    pub(crate) fn check_no_pending_change(&self) -> Result<(), String> {
        let settings = &self.world.settings;
        let mut admins = self.clients.iter().skip(settings.clients).take(settings.admins);
        if admins.any(|admin| admin.pending() > 0) {
            return Err("a membership change has not finished".into());
        }
        Ok(())
    }

    /// Stops all clients from submitting operations, and waits for those in progress.
    pub(crate) fn stop_clients(&mut self) {
        self.resting = true;
        // Allow time for a write to time out, and then for the lookup of its outcome to time out as
        // well.
        let give_up = self.world.time() + 20 * self.world.settings.t;
        while self.clients.iter().any(|client| client.pending() > 0) {
            if self.world.time() >= give_up {
                let what = "a client operation is still pending after 20 election timeouts";
                self.world.checkers.fail("liveness", what.into());
            }
            if !self.run_briefly() {
                return;
            }
        }
    }

    /// Terminates a client, abandons its pending operations, and creates a new client with the same
    /// index.
    pub(crate) fn replace_client(&mut self, index: usize) {
        self.world.set_current_actor(Participant::Client(index));
        self.cancel_local_calls(index);
        self.clients[index].close_connection(&mut self.world);
        self.clients[index] = self.new_client(index);
    }
}

pub(super) fn read(query: &Query, consistency: Consistency) -> Op {
    Op::Send(Request::Read { query: query.encode(), consistency, wait: None })
}

/// Returns a linearizable read of one key.
pub(crate) fn read_of_key(key: &'static [u8]) -> Op {
    read(&Query::Range(Range::of(Keys::One(key.into()))), Linearizable)
}

/// Returns random permissions on some of the keys. Their ranges may overlap, be adjacent, or leave
/// gaps.
fn random_permissions(random: &mut Random) -> Vec<Permission> {
    let between =
        |first: usize, end: usize| Scope::Keys(TXN_KEYS[first].into(), Some(TXN_KEYS[end].into()));
    // Each scope is paired with its probability of being included, in eighths.
    let scopes = [
        (Scope::Log, 6),
        (Scope::all_keys(), 1),
        (Scope::key(pick(random, KEYS)), 6),
        (Scope::key(pick(random, TXN_KEYS)), 4),
        (between(0, 2), 4),
        (between(1, 3), 4),
        (Scope::Keys(TXN_KEYS[3].into(), None), 4),
    ];
    let draw = |(scope, eighths)| {
        let (read, write) =
            pick(random, [(true, true), (true, true), (true, false), (false, true)]);
        (random.below(8) < eighths).then_some(Permission { scope, read, write })
    };
    scopes.into_iter().filter_map(draw).collect()
}

/// Returns a random one of the [`TXN_KEYS`] keys.
pub(crate) fn random_key(random: &mut Random) -> Bytes {
    Bytes::from_static(pick(random, TXN_KEYS))
}

/// Returns a random key, range or prefix among the [`TXN_KEYS`] keys.
pub(crate) fn random_keys(random: &mut Random) -> Keys {
    match random.below(4) {
        0 => Keys::One(random_key(random)),
        1 => Keys::Between(random_key(random), random_key(random)),
        2 => Keys::From(random_key(random)),
        _ => Keys::prefix("yard/"),
    }
}

/// Returns a random condition for a transaction. To give the condition a fair chance of holding, it
/// compares against values just below `number` (the value that this transaction writes) or
/// revisions just below `revision` (the current revision).
fn random_condition(random: &mut Random, number: u64, revision: u64) -> Compare {
    let is =
        pick(random, [CompareOp::Equal, CompareOp::NotEqual, CompareOp::Less, CompareOp::Greater]);
    let recent = |newest: u64, random: &mut Random| newest.saturating_sub(random.below(9));
    let test = match random.below(5) {
        0 => Test::Exists(random.below(2) == 0),
        1 => Test::Value(is, recent(number, random).to_string().into()),
        2 => Test::Version(is, random.below(4)),
        3 => Test::Created(is, recent(revision, random)),
        _ => Test::Modified(is, recent(revision, random)),
    };
    Compare { key: random_key(random), test }
}

/// Returns a random operation for a transaction. If `puts` is set, the operation is always a put.
/// Some transactions end up changing a key twice, which the store rejects.
fn random_op(random: &mut Random, number: u64, puts: bool) -> store::TxnOp {
    match random.below(6) {
        0 if !puts => store::TxnOp::Get(Range::of(random_keys(random))),
        1 if !puts => store::TxnOp::Delete(random_keys(random)),
        _ => store::TxnOp::Put(random_key(random), number.to_string().into()),
    }
}
