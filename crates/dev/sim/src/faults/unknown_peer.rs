//! Simulates *unknown peers*: servers from outside the cluster that connect to a member.
//!
//! Some unknown peers have a data directory that does not belong in the cluster, and the member
//! must reject them. Others claim that the member was removed, or that a joining server was added
//! to a foreign cluster. These claims must have no effect.
//!
//! Members tell their peers apart by two values. The *incarnation* identifies a data directory, and
//! the *boot epoch* counts the startups of that directory.
//!
//! The hardest case is a *clone*, a server that runs elsewhere on a copy of a member's data directory.
//! If the original is down, the clone's hello is exactly that of a restarted member. For example:
//!
//! 1. n2 exits with boot epoch 3, and its data directory is copied.
//! 2. The simulator opens the copy between one and four times, so its boot epoch can keep up with
//!    the real n2 or overtake it. The last time, it starts a real server on the copy.
//! 3. That server connects to n1, which must reject it, because it does not answer at n2's address.

use bytes::Bytes;
use raftwright_core::{Index, NodeId, Random, Time};
use raftwright_log::{DataDir, LockHolder, NodeState, PeerBoot};
use raftwright_protocol::bootstrap::InitialMember;
use raftwright_protocol::credential::{Credential, has_key};
use raftwright_protocol::hello::{
    ExpectedIdentity, Hello, HelloReason, HelloRejected, PeerIdentity, Protocols, Role,
};
use raftwright_protocol::keyring::{KEYRING, Keyring};
use raftwright_protocol::wire::{Admit, EncodedFrame, Frame};
use raftwright_replica::replica::{Machine, initial_membership};
use raftwright_replica::server::{self, Action, ConnectionId, LogSpace, Member, Server};
use raftwright_replica::storage::database::load_state;

use crate::cluster::Cluster;
use crate::host::observed_store::ObservedStore;
use crate::host::{Host, Incoming, NEWEST_FORMAT, address, credential_of};
use crate::network::{Participant, WireEnd, WireId};
use crate::probes::Probe;
use crate::world::clock::ScheduledEvent;
use crate::world::random::{choose, new_incarnation, pick};

/// The format versions that an unknown peer offers, which are those of the newest server version.
const PROTOCOLS: Protocols = Protocols { max: NEWEST_FORMAT, ..Protocols::OURS };

/// ID of a foreign cluster, to which no server in the run belongs.
const FOREIGN: u128 = 99;

/// The ID that a stranger claims. No member has it, and it is too high to have been removed.
const STRANGER: NodeId = NodeId(1 << 40);

/// The false claim that an unknown peer makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Claim {
    /// The peer is the leader of another cluster, and wants to add the server that it connects to.
    OtherCluster,
    /// The peer has a member's ID but a different incarnation, as if that member's data directory
    /// had been recreated.
    OtherIncarnation,
    /// The peer claims to be a member, with an earlier boot epoch.
    OlderStart,
    /// The peer claims to be a member, with the current boot epoch but a different nonce.
    CurrentStart,
    /// The peer presents a member's current identity exactly, but does not have that member's key.
    OtherKey,
    /// The peer claims to be a member that was added recently, and shows the badge of a real one.
    NewMember,
    /// The peer runs on a copy of a member's data directory.
    Copy,
    /// The peer claims that the member it connects to was removed.
    Removal,
    /// The peer claims that a server that is waiting to join its own cluster was added to a
    /// different cluster.
    Admission,
}

impl Cluster {
    /// Connects an unknown peer with a random false claim to a server, usually the one on `host`.
    /// Returns a description for the trace, or `None` if the claim is not possible at this point.
    pub(crate) fn connect_unknown_peer(
        &mut self,
        number: u32,
        host: usize,
        random: &mut Random,
    ) -> Option<String> {
        let claims = [
            Claim::OtherCluster,
            Claim::OtherIncarnation,
            Claim::OlderStart,
            Claim::CurrentStart,
            Claim::OtherKey,
            Claim::NewMember,
            Claim::Copy,
            Claim::Copy,
            Claim::Removal,
            Claim::Admission,
        ];
        let claim = pick(random, claims);
        // A false admission needs a server that is waiting to join a cluster.
        let (host, waiting) = match claim {
            Claim::Admission => {
                let waits =
                    |host: &Host| Some((host.index, host.incarnation_refusing_to_join(FOREIGN)?));
                let found = self.hosts.iter().find_map(waits)?;
                self.world.checkers.probe(Probe::FalseAdmission);
                found
            }
            _ => (host, 0),
        };
        let peers = self.world.checkers.peer_starts_known_to(host);

        // Build the frames to send. Except for `OtherKey`, the peer holds the key of the
        // incarnation that it claims, as the owner of a copied data directory would.
        let (frames, incarnation) = match claim {
            Claim::Copy => {
                let (hello, incarnation) = self.hello_of_a_copy(host, random)?;
                (vec![hello], incarnation)
            }
            Claim::Removal => (false_removal(self.hosts[host].member()?).to_vec(), 99),
            Claim::Admission => (false_admission(waiting).to_vec(), FOREIGN),
            _ => {
                let hello = false_hello(claim, self.hosts[host].member()?, &peers, random)?;
                let incarnation = match claim {
                    Claim::OtherKey => new_incarnation(random),
                    _ => hello.from.incarnation,
                };
                (vec![Frame::Hello(hello).encode()], incarnation)
            }
        };

        let unknown_peer = Participant::UnknownPeer(number);
        self.world.network.credentials.insert(unknown_peer, credential_of(incarnation));
        let wire = self.world.network.connect(unknown_peer, Participant::Host(host));
        if matches!(claim, Claim::Removal | Claim::Admission) {
            self.claims.insert(wire);
        }
        self.deliver_input(host, Incoming::Accepted(wire));
        for frame in frames {
            self.world.send((wire, WireEnd::Dialler), frame);
        }
        let time_limit = 2 * self.world.settings.t;
        self.world.clock.schedule_after(time_limit, ScheduledEvent::Snap(wire));
        Some(format!("{claim:?} at {}", address(host)))
    }

    /// Checks a member's response to an unknown peer. The response must be a rejection, unless the
    /// connection is in `claims`. Those connections may be accepted, because only the claim sent on
    /// them is false.
    pub(crate) fn check_answer_to_unknown_peer(&mut self, wire: WireId, bytes: &Bytes) {
        match self.world.receive(wire, WireEnd::Dialler, bytes) {
            Ok(_) if self.claims.contains(&wire) => {}
            Ok(frames) => {
                for frame in frames {
                    let Frame::Rejected(rejected) = frame else {
                        let what = format!("an unknown peer received {frame:?}, not a rejection");
                        return self.world.checkers.fail("unknown peers", what);
                    };
                    if rejected.rejected.id == Some(STRANGER) {
                        self.world.checkers.probe(Probe::StrangerRejected);
                        // A real stranger would answer at the address that it has named.
                        if let HelloReason::NotAtAddress(_) = rejected.reason {
                            let what = "a stranger was rejected only because of its address".into();
                            self.world.checkers.fail("unknown peers", what);
                        }
                    }
                }
            }
            Err(_) if self.world.network.has_corrupted_data(wire, WireEnd::Dialler) => {
                self.world.checkers.probe(Probe::SpoiltNoticed);
            }
            Err(what) => self.world.checkers.fail("codec", what),
        }
    }

    /// Starts a server on a copy of a member's data directory. Returns the first frame that
    /// this server sends to the host `to`, and the incarnation of the directory.
    fn hello_of_a_copy(&self, to: usize, random: &mut Random) -> Option<(EncodedFrame, u128)> {
        let any = random.below(self.hosts.len() as u64) as usize;
        // Prefer to copy a server that is down, because the original then cannot expose the copy.
        let is_off = |host: &&Host| host.process.is_none() && host.copy.is_some();
        let host = self.hosts.iter().find(is_off).unwrap_or(&self.hosts[any]);
        if host.index == to || self.hosts[to].member().is_none() {
            return None;
        }
        let disk = host.copy.as_ref()?.to_simulated_disk();

        let holder = || LockHolder { pid: 1, address: String::new() };
        let starts = 1 + random.below(4);
        for start in 1..=starts {
            let mut dir = DataDir::open(disk.mount(), holder()).ok()?;
            let NodeState::Member(me) = dir.identity().clone() else { return None };
            // The copy runs with an in-memory state machine, so it needs a snapshot or the whole
            // log.
            dir.set_has_database(false);
            let mut log = dir.open_log(self.world.settings.log_options(random.next_u64())).ok()?;
            // Each startup increments the boot epoch. Only the last one creates a server.
            if start < starts {
                continue;
            }

            let (store, _) = ObservedStore::hosted(self.world.store_limits(host.index));
            let mut machine =
                Machine::new(Box::new(store), Index(u64::MAX), initial_membership(&me))
                    .with_sessions(self.world.settings.empty_session_table());
            load_state(&mut log, &mut machine).ok()?;
            let start = server::Start {
                settings: server::Settings {
                    address: me.address.parse().ok()?,
                    bind: None,
                    cluster: Vec::new(),
                    cluster_state: None,
                    exits_if_left_out: false,
                    election_timeout: self.world.settings.t,
                    newest_format: NEWEST_FORMAT,
                    member_data: Default::default(),
                    key: credential_of(me.incarnation).key,
                    pass: None,
                    backup: Default::default(),
                    state_machine: machine.name(),
                },
                config: self.world.settings.core_config(me.id),
                limits: self.world.settings.replica_limits(),
                me,
                machine,
                room: LogSpace::of(&log.spares),
                log: &log.recovered,
                earlier_starts: log.earlier_starts,
                seed: random.next_u64(),
                now: Time(0),
            };
            let incarnation = start.me.incarnation;
            let member = Server::Member(Box::new(Member::new(start).ok()?));
            return Some((self.first_frame_after_dial(member, to)?, incarnation));
        }
        None
    }

    /// Returns the first frame that `member` sends after it has connected to the host `to`.
    fn first_frame_after_dial(&self, mut member: Server, to: usize) -> Option<EncodedFrame> {
        let mut actions = Vec::new();
        member.take_actions(&mut actions);
        let dial = actions.iter().find_map(|action| match action {
            Action::Dial { dial, address, .. } if self.host_at(address) == Some(to) => Some(*dial),
            _ => None,
        })?;
        let connection = (ConnectionId(1), Credential::default());
        member.handle_dial_result(Time(0), dial, Ok(connection));
        actions.clear();
        member.take_actions(&mut actions);
        actions.into_iter().find_map(|action| match action {
            Action::Push { frame, .. } => Some(frame),
            _ => None,
        })
    }
}

fn new_hello(role: Role, from: PeerIdentity) -> Hello {
    Hello { protocol: PROTOCOLS, role, from, to: ExpectedIdentity::default() }
}

/// Returns the frames of an unknown peer that opens an admission connection to `member`, and then
/// claims that `member` was removed from the cluster.
fn false_removal(member: &Member) -> [EncodedFrame; 2] {
    let me = member.identity();
    let (cluster, id, incarnation) = (Some(me.cluster), Some(me.id), me.incarnation);
    let rejected = PeerIdentity { cluster, id, incarnation, ..PeerIdentity::default() };
    let rejecter = PeerIdentity { id: Some(NodeId(99)), incarnation: 99, ..rejected.clone() };
    let hello = new_hello(Role::Admission, rejecter.clone());
    let reason = HelloReason::Removed { at: Index(1 << 40) };
    let rejected = HelloRejected { reason, rejecter, rejected };
    [Frame::Hello(hello).encode(), Frame::Rejected(Box::new(rejected)).encode()]
}

/// Returns the frames of a foreign cluster's leader that claims to have added the server with this
/// incarnation.
fn false_admission(incarnation: u128) -> [EncodedFrame; 2] {
    let initial_member = InitialMember { address: ":9000".into(), incarnation: FOREIGN };
    let from = PeerIdentity {
        cluster: Some(FOREIGN),
        id: Some(NodeId(1)),
        incarnation: initial_member.incarnation,
        epoch: 1,
        address: initial_member.address.clone(),
        ..PeerIdentity::default()
    };
    let hello = new_hello(Role::Admission, from);
    let admit = Admit {
        cluster: FOREIGN,
        id: NodeId(2),
        incarnation,
        address: ":9001".into(),
        initial_members: vec![initial_member],
        at: Index(1 << 40),
        lineage: Default::default(),
    };
    [Frame::Hello(hello).encode(), Frame::Admit(admit).encode()]
}

/// Returns the first frame of an unknown peer that makes `claim` to the member `to`.
///
/// Returns `None` if the member could not detect that the claim is false. For example, a member
/// cannot recognize the impersonation of a server that it has never seen.
fn false_hello(
    claim: Claim,
    to: &Member,
    peers: &[PeerBoot],
    random: &mut Random,
) -> Option<Hello> {
    let (me, members) = (to.identity(), &to.replica().raft().membership().members);
    let known: Vec<&PeerBoot> =
        peers.iter().filter(|peer| members.contains_key(&peer.id) && peer.id != me.id).collect();
    let peer = choose(random, &known);
    let keyring = to.replica().summary().member_data().get(&KEYRING).map(Keyring::decode);
    let keyring = keyring.unwrap_or_default();
    let (cluster, other) = (me.cluster, new_incarnation(random));
    let identity = |cluster, id, incarnation, epoch| {
        let (cluster, id) = (Some(cluster), Some(id));
        PeerIdentity { cluster, id, incarnation, epoch, ..PeerIdentity::default() }
    };
    let of_peer = |epoch| peer.map(|peer| identity(cluster, peer.id, peer.incarnation, epoch));
    let from = match claim {
        Claim::OtherCluster => {
            identity(other, NodeId(1 + random.below(7)), new_incarnation(random), 1)
        }
        Claim::OtherIncarnation => {
            PeerIdentity { incarnation: other, ..of_peer(1 + random.below(peer?.epoch + 2))? }
        }
        Claim::OlderStart => of_peer(1 + random.below(peer?.epoch.checked_sub(2)? + 1))?,
        Claim::CurrentStart => of_peer(peer?.epoch)?,
        Claim::OtherKey
            if has_key(peer?.incarnation) || keyring.keys.contains_key(&peer?.incarnation) =>
        {
            of_peer(peer?.epoch)?
        }
        Claim::NewMember => {
            let badge = Some(keyring.badge(credential_of(me.incarnation).key?)?);
            PeerIdentity { badge, ..identity(cluster, STRANGER, other, 1) }
        }
        Claim::OtherKey | Claim::Copy | Claim::Removal | Claim::Admission => return None,
    };
    let role = if claim == Claim::OtherCluster { Role::Admission } else { Role::Peer };
    let nonce = if claim == Claim::OtherKey { peer?.nonce } else { random.next_u64() };
    let from = PeerIdentity { nonce, address: ":9000".into(), ..from };
    // What the unknown peer expects of the member's identity is irrelevant to these claims.
    let to = ExpectedIdentity { address: me.address.clone(), ..ExpectedIdentity::default() };
    Some(Hello { to, ..new_hello(role, from) })
}
